//! `cargo xtask dist`: builds the release artifacts and the build context for the container image.
//!
//! This module checks the prerequisites and compiles; `deploy/package.sh` packs the results. The checks and the
//! client's wheel come first, so that they cannot fail after the long build. The output directory exists only after a
//! complete run.
//!
//! The binaries have no runtime dependencies, not even libc. The build passes an explicit `--target`, because proc
//! macros cannot be linked statically. Setting `RUSTFLAGS` overrides the flags in `.cargo/config.toml`, so they are
//! repeated here. The linker compiles `deploy/static_resolver.c`; cargo does not notice a change to that file.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Context as _;
use serde_json::Value;

use crate::{python, step};

const RUSTFLAGS: &str = "-C target-feature=+crt-static -C link-arg=deploy/static_resolver.c -C strip=symbols --cfg tokio_unstable";

/// The workspace's version.
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The other places that state the version: a file, and the start of a line in it.
const VERSION_LINES: [(&str, &str); 3] = [
    ("client/python/pyproject.toml", "version ="),
    ("deploy/helm/annulus/Chart.yaml", "version:"),
    ("deploy/helm/annulus/Chart.yaml", "appVersion:"),
];

/// The output directory, relative to the workspace root. `target/dist` belongs to the cargo profile of that name.
const ARTIFACTS: &str = "target/artifacts";
/// Collects the artifacts until all are built.
const PARTIAL: &str = "target/artifacts.partial";
const IMAGE: &str = "target/image";

/// The programs that the packaging script needs, each with the Debian package that provides it.
const TOOLS: [(&str, &str); 7] = [
    ("bash", "bash"),
    ("dpkg", "dpkg"),
    ("dpkg-deb", "dpkg"),
    ("find", "findutils"),
    ("gzip", "gzip"),
    ("sha256sum", "coreutils"),
    ("tar", "tar"),
];

/// Where Linux distributions keep the public CAs, which backups to S3 need.
const CA_BUNDLES: [&str; 3] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
];

/// Builds all artifacts. Returns `None` if the arguments are invalid.
pub fn run(args: &[&str]) -> Option<anyhow::Result<()>> {
    match args {
        [] => Some(build("dist").map(drop)),
        ["--profile", profile @ ("dist" | "release")] => Some(build(profile).map(drop)),
        _ => None,
    }
}

/// Returns the directory of the binaries.
#[expect(clippy::disallowed_methods, reason = "xtask does not use runtime::Disk")]
pub fn build(profile: &str) -> anyhow::Result<PathBuf> {
    let root = step::root()?;
    let target = host(&root)?;
    anyhow::ensure!(target.contains("-linux-"), "release artifacts can be built only on Linux");
    step::report(&[version_mismatches(&root, VERSION)?, missing_tools()].concat())?;
    let bundle = CA_BUNDLES.iter().find(|path| Path::new(path).exists());
    let bundle = bundle.context("no CA bundle found; install the package ca-certificates")?;
    let metadata = ["metadata", "--locked", "--format-version=1", "--all-features"];
    let metadata = cargo_output(&root, &[&metadata[..], &["--filter-platform", &target]].concat())?;
    let metadata: Value = serde_json::from_str(&metadata)?;
    // `CARGO_TARGET_DIR` or cargo's configuration can move it.
    let built = metadata["target_directory"].as_str().context("cargo named no target directory")?;
    let built = Path::new(built).join(&target).join(profile);
    let notices = notices(&metadata)?;

    for stale in [ARTIFACTS, PARTIAL].map(|dir| root.join(dir)).iter().filter(|dir| dir.exists()) {
        std::fs::remove_dir_all(stale)
            .with_context(|| format!("cannot remove {}", stale.display()))?;
    }
    python::wheel(PARTIAL)?;

    // One invocation compiles the shared dependencies once. The harness adds no features to those of the server.
    let mut build = vec!["build", "--locked", "--profile", profile, "--target", &target];
    build.extend(["--package", "annulus", "--package", "annulus-harness"]);
    build.extend(["--features", "annulus/otel"]);
    build.extend(["--bin", "annulus", "--bin", "kvctl", "--bin", "annulus-harness"]);
    step::run_cargo(&root, &build, &[("RUSTFLAGS", RUSTFLAGS)])?;

    std::fs::write(built.join("THIRD-PARTY-NOTICES"), notices)?;

    step::timed("deploy/package.sh", || {
        let mut script = Command::new("bash");
        script.args(["deploy/package.sh", VERSION, &target]).arg(&built);
        script.args([bundle, PARTIAL, IMAGE]).current_dir(&root).stdin(Stdio::null());
        let status = script.status().context("bash could not be started")?;
        anyhow::ensure!(status.success(), "deploy/package.sh failed: {status}");
        Ok(())
    })?;
    std::fs::rename(root.join(PARTIAL), root.join(ARTIFACTS))
        .with_context(|| format!("cannot create {ARTIFACTS}"))?;
    println!("{}", root.join(ARTIFACTS).display());
    eprintln!(
        "xtask: for the image, run: podman build -t localhost/annulus -f deploy/Containerfile {IMAGE}"
    );
    Ok(built)
}

/// Reports each of [`VERSION_LINES`] that does not state `expected`.
fn version_mismatches(root: &Path, expected: &str) -> anyhow::Result<Vec<String>> {
    let mut found = Vec::new();
    for (path, start) in VERSION_LINES {
        let text = std::fs::read_to_string(root.join(path))
            .with_context(|| format!("cannot read {path}"))?;
        let value = text.lines().find_map(|line| line.strip_prefix(start));
        if value.map(|value| value.trim().trim_matches('"')) != Some(expected) {
            found.push(format!("{path}: `{start}` must be {expected}, as in Cargo.toml"));
        }
    }
    Ok(found)
}

fn missing_tools() -> Vec<String> {
    let mut found = Vec::new();
    for (tool, package) in TOOLS {
        if !Command::new(tool).arg("--version").output().is_ok_and(|it| it.status.success()) {
            found.push(format!("cannot run {tool}; install the package {package}"));
        }
    }
    // The compiler prints an absolute path only if the library exists.
    let libc = Command::new("cc").arg("-print-file-name=libc.a").output();
    if !libc.is_ok_and(|it| it.stdout.starts_with(b"/")) {
        found.push("cc finds no static libc; install gcc, and libc6-dev or glibc-static".into());
    }
    found
}

/// Returns the host's target triple.
fn host(root: &Path) -> anyhow::Result<String> {
    let output = cargo_output(root, &["-vV"])?;
    let host = output.lines().find_map(|line| line.strip_prefix("host: "));
    Ok(host.context("`cargo -vV` did not report a host")?.to_owned())
}

/// Collects the licences of all dependencies, most of which must accompany a binary.
#[expect(clippy::disallowed_methods, reason = "xtask does not use runtime::Disk")]
fn notices(metadata: &Value) -> anyhow::Result<String> {
    let mut text =
        "Annulus is built with the GNU C Library (LGPL-2.1-or-later), Rust's standard library \
        (MIT OR Apache-2.0)\nand some of the following crates. The others serve its build and its tests.\n"
            .to_owned();
    let packages = metadata["packages"].as_array().context("cargo listed no packages")?;
    for package in packages.iter().filter(|package| !package["source"].is_null()) {
        let [name, version, licence, manifest] = ["name", "version", "license", "manifest_path"]
            .map(|field| package[field].as_str().unwrap_or_default());
        text += &format!("\n======== {name} {version} ({licence})\n");
        let files = std::fs::read_dir(Path::new(manifest).with_file_name(""))?;
        let files: BTreeSet<PathBuf> = files.map(|it| Ok(it?.path())).collect::<io::Result<_>>()?;
        for file in files.iter().filter(|file| file.is_file()) {
            let name = file.file_name().unwrap_or_default().to_string_lossy().to_uppercase();
            if ["LICEN", "COPYING", "COPYRIGHT", "NOTICE"].iter().any(|it| name.starts_with(it)) {
                text += &format!("\n{}", String::from_utf8_lossy(&std::fs::read(file)?));
            }
        }
    }
    Ok(text)
}

fn cargo_output(root: &Path, args: &[&str]) -> anyhow::Result<String> {
    let output = step::cargo(root, args).stderr(Stdio::inherit()).output();
    let output = output.context("cargo could not be started")?;
    anyhow::ensure!(output.status.success(), "`cargo {}` failed", args.join(" "));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wheel_and_chart_have_the_workspace_version() {
        let root = step::root().unwrap();
        assert_eq!(version_mismatches(&root, VERSION).unwrap(), Vec::<String>::new());
        assert_eq!(version_mismatches(&root, "0.0.0").unwrap().len(), VERSION_LINES.len());
    }

    #[test]
    fn source_image_is_built_with_the_same_flags() {
        let path = step::root().unwrap().join("deploy/Containerfile.source");
        assert!(std::fs::read_to_string(path).unwrap().contains(&format!("\"{RUSTFLAGS}\"")));
    }
}
