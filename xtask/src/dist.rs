//! `cargo xtask dist`: builds static binaries and the build context for the container image.
//!
//! The binaries have no runtime dependencies, not even libc. The build passes an explicit `--target`, because proc
//! macros cannot be linked statically. Setting `RUSTFLAGS` overrides the flags in `.cargo/config.toml`, so they are
//! repeated here.

use std::path::{Path, PathBuf};

use anyhow::Context as _;

use crate::step;

const RUSTFLAGS: &str = "-C target-feature=+crt-static -C strip=symbols --cfg tokio_unstable";

/// The output directory, relative to the workspace root.
const IMAGE: &str = "target/image";

const PROGRAMS: [&str; 2] = ["annulus", "kvctl"];

/// Where Linux distributions keep the public CAs, which backups to S3 need.
const CA_BUNDLES: [&str; 3] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
];

/// Builds both binaries and puts them next to an empty `data` directory, which sets the owner of a container volume.
pub fn run() -> anyhow::Result<()> {
    let root = step::root()?;
    let target = host(&root)?;
    let mut build = vec!["build", "--profile", "dist", "--target", &target, "--package", "annulus"];
    build.extend(["--features", "otel"]);
    build.extend(PROGRAMS.iter().flat_map(|name| ["--bin", *name]));
    step::run_cargo(&root, &build, &[("RUSTFLAGS", RUSTFLAGS)])?;
    let built = root.join("target").join(&target).join("dist");
    let image = collect(&root, &built)?;
    println!("{}", image.display());
    eprintln!("xtask: now run: podman build -t annulus -f deploy/Containerfile {IMAGE}");
    Ok(())
}

/// Returns the host's target triple.
fn host(root: &Path) -> anyhow::Result<String> {
    let output = step::cargo(root, &["-vV"]).output().context("cargo could not be started")?;
    let output = String::from_utf8_lossy(&output.stdout).into_owned();
    let host = output.lines().find_map(|line| line.strip_prefix("host: "));
    Ok(host.context("`cargo -vV` did not report a host")?.to_owned())
}

#[expect(clippy::disallowed_methods, reason = "xtask does not use runtime::Disk")]
fn collect(root: &Path, built: &Path) -> anyhow::Result<PathBuf> {
    let image = root.join(IMAGE);
    std::fs::create_dir_all(image.join("data"))
        .with_context(|| format!("cannot create {}", image.display()))?;
    for name in PROGRAMS {
        let bytes = std::fs::copy(built.join(name), image.join(name))
            .with_context(|| format!("cannot copy {name} to {}", image.display()))?;
        eprintln!("xtask: {name}: {} MB", bytes / 1_000_000);
    }
    let bundle = CA_BUNDLES.iter().find(|path| Path::new(path).exists());
    let bundle = bundle.context("no CA bundle found; install the package ca-certificates")?;
    // A copy of a read-only bundle would be read-only too, and the next build could not replace it.
    std::fs::write(image.join("ca-certificates.crt"), std::fs::read(bundle)?)?;
    Ok(image)
}
