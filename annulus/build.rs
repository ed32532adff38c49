//! Finds the commit that is being built, and passes it to the compiler as `ANNULUS_BUILD_COMMIT`.
//!
//! Only this package knows the commit and hands it down at run time, so a new commit recompiles no other package.
//! `ANNULUS_COMMIT` overrides it. A packaged crate records the commit in `.cargo_vcs_info.json`. With neither that file
//! nor a checkout, the commit is `unknown`.

use std::path::{Path, PathBuf};
use std::process::Command;

fn main() {
    println!("cargo:rerun-if-env-changed=ANNULUS_COMMIT");
    let given = std::env::var("ANNULUS_COMMIT").unwrap_or_default();
    // Cargo runs this script in the package's directory.
    let root = Path::new("..");
    let given = given.split_whitespace().next().map(str::to_owned);
    let commit = given.or_else(|| packaged(Path::new("."))).or_else(|| {
        for path in head_files(root) {
            println!("cargo:rerun-if-changed={}", path.display());
        }
        head(root)
    });
    println!("cargo:rustc-env=ANNULUS_BUILD_COMMIT={}", commit.as_deref().unwrap_or("unknown"));
}

/// The commit that `cargo package` has recorded in the directory `package`.
pub(crate) fn packaged(package: &Path) -> Option<String> {
    let json = std::fs::read_to_string(package.join(".cargo_vcs_info.json")).ok()?;
    let hash = json.split('"').skip_while(|word| *word != "sha1").nth(2)?;
    hash.get(..7).map(str::to_owned)
}

/// The commit that is checked out at `root`.
pub(crate) fn head(root: &Path) -> Option<String> {
    git(root, &["rev-parse", "--short=7", "HEAD"])
}

/// The files and directories that change when `HEAD` moves. All exist, because cargo reruns the script on every build
/// while one is missing.
pub(crate) fn head_files(root: &Path) -> Vec<PathBuf> {
    let path = |args: &[&str]| git(root, args).map(|path| root.join(path));
    let own = |name: &str| path(&["rev-parse", "--git-path", name]);
    // A packed branch has no file. The next commit creates one, which changes the nearest directory.
    let branch = git(root, &["symbolic-ref", "HEAD"]).and_then(|name| own(&name));
    let branch = branch.and_then(|file| file.ancestors().find(|it| it.exists()).map(PathBuf::from));
    let shared_tables = path(&["rev-parse", "--git-common-dir"]).map(|dir| dir.join("reftable"));
    let files = [own("HEAD"), branch, own("reftable"), shared_tables];
    files.into_iter().flatten().filter(|file| file.exists()).collect()
}

/// `--git-dir` stops git from searching the parent directories, which may belong to an unrelated repository.
fn git(root: &Path, args: &[&str]) -> Option<String> {
    let output =
        Command::new("git").current_dir(root).arg("--git-dir=.git").args(args).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
