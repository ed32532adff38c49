//! Works out what the user meant by `DEST`.
//!
//! A directory that has no backups below it, but a backup's manifest or data files in it, is a single backup. A new
//! destination is refused if its name suggests a file. It gets a warning if its name resembles a subcommand, or if its
//! parent is missing too.

use std::io::ErrorKind::NotFound;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use annulus_client::Error;
use object_store::path::Path as Key;
use serde::Deserialize;

use super::bucket::Bucket;
use super::place::{Address, Content, Entry, Place, disk_error, printable};
use super::retry::Retries;
use super::{Dest, Location, id_of, s3};
use crate::backup::manifest::{
    BackupId, MAGIC, MANIFEST, MARKER, MAX_MANIFEST_BYTES, is_data_file,
};
use crate::files::{check_local, create_private_dir, without_secrets};
use crate::observer::Observer;

const MAX_SEARCHED_DIRS: usize = 32;
/// Words that users try as subcommands, with the command that they probably want.
const COMMANDS: [(&[&str], &str); 7] = [
    (&["verify", "check", "validate"], "kvctl backup verify DEST"),
    (&["list", "ls", "show", "status", "info"], "kvctl backup list DEST"),
    (&["prune", "delete", "remove", "rm"], "kvctl backup prune DEST"),
    (&["restore"], "kvctl restore DEST"),
    (&["incremental", "incr"], "kvctl backup DEST --incremental"),
    (&["full", "create", "take", "start", "save", "now"], "kvctl backup DEST"),
    (&["help"], "kvctl backup --help"),
];
/// The words that are also recognized with a typing mistake.
const MISTYPED: [&str; 5] = ["verify", "list", "prune", "restore", "incremental"];
const ARCHIVES: [&str; 9] = ["tar", "tgz", "gz", "zst", "xz", "bz2", "zip", "7z", "age"];
const EXPORTS: [&str; 3] = ["json", "jsonl", "csv"];

impl Dest {
    /// Opens an existing destination, or the directory of a single backup. `timeout` applies to each S3 request.
    pub async fn open(
        location: &Location,
        timeout: Duration,
        observer: Arc<dyn Observer>,
    ) -> Result<Self, Error> {
        Self::locate(location, false, Retries::new(timeout, observer)).await
    }

    /// Opens a destination for a new backup, and creates a missing directory.
    pub async fn create(
        location: &Location,
        timeout: Duration,
        observer: Arc<dyn Observer>,
    ) -> Result<Self, Error> {
        Self::locate(location, true, Retries::new(timeout, observer)).await
    }

    pub(super) async fn locate(
        location: &Location,
        create: bool,
        retries: Retries,
    ) -> Result<Self, Error> {
        let text = location.dest.to_string_lossy();
        let name = printable(if text == "/" { &text } else { text.trim_end_matches('/') });
        let address = match text.strip_prefix("s3://") {
            Some(rest) => open_bucket(rest, location.s3_role, retries.timeout).await?,
            None => open_dir(&location.dest, &name, create, &*retries.observer)?,
        };
        let root = Place { name: name.clone(), address, retries: Arc::new(retries) };
        let entries = root.list().await?;
        if create && entries.is_empty() && matches!(root.address, Address::S3(..)) {
            check_not_a_file_name(&text)?;
        }
        let single = single_backup(&root, &entries, create).await?;
        Ok(Self { root, name, single })
    }

    /// The error for a destination without backups. It points to a directory nearby that has one.
    pub(crate) async fn no_backup(&self) -> Error {
        let name = &self.name;
        let mut nearby = Vec::new();
        if name.rsplit('/').next().is_some_and(|last| last == MANIFEST || is_data_file(last)) {
            nearby.push(self.root.parent());
        }
        let entries = self.root.list().await.unwrap_or_default();
        let dirs = entries.iter().filter(|entry| entry.is_dir).take(MAX_SEARCHED_DIRS);
        nearby.extend(dirs.map(|dir| self.root.join(&dir.name)));
        for dir in nearby {
            let entries = dir.list().await.unwrap_or_default();
            if entries.iter().any(|entry| id_of(entry).is_some())
                || matches!(single_backup(&dir, &entries, false).await, Ok(Some(_)))
            {
                return invalid(format!("{name} holds no backup, but {} does; use that", dir.name));
            }
        }
        invalid(format!("{name} holds no backup; use the same DEST as for `kvctl backup`"))
    }
}

fn invalid(message: String) -> Error {
    Error::bad_request("dest", message)
}

/// `url` is the part after `s3://`.
async fn open_bucket(url: &str, use_role: bool, timeout: Duration) -> Result<Address, Error> {
    let (bucket, path) = url.split_once('/').unwrap_or((url, ""));
    if bucket.contains(['@', ':']) {
        let remedy = "set the server in AWS_ENDPOINT_URL, and the credentials in AWS_ACCESS_KEY_ID \
                      and AWS_SECRET_ACCESS_KEY";
        return Err(invalid(format!("expected only a bucket name after s3://; {remedy}")));
    }
    let key = Key::parse(path).map_err(|error| invalid(printable(&error.to_string())))?;
    let (settings, endpoint) = s3::settings(bucket, use_role, timeout).await?;
    let bucket = Bucket::new(settings, endpoint)
        .map_err(|error| invalid(format!("invalid AWS_* settings: {error}")))?;
    Ok(Address::S3(Arc::new(bucket), key))
}

fn open_dir(
    path: &Path,
    name: &str,
    create: bool,
    observer: &dyn Observer,
) -> Result<Address, Error> {
    let text = path.to_string_lossy();
    if text.contains("://") || text.to_ascii_lowercase().starts_with("s3:") {
        let name = without_secrets(name);
        return Err(invalid(format!("{name}: expected a directory or s3://BUCKET/PATH")));
    }
    check_local("dest", path)?;
    match path.metadata() {
        Ok(metadata) if metadata.is_dir() => {}
        Ok(_) => {
            let file = path.file_name().unwrap_or_default().to_string_lossy();
            let remedy = if create {
                "a backup consists of several files, so name a directory"
            } else if file == MANIFEST || is_data_file(&file) {
                "use the directory that holds it"
            } else if has_extension(&file, &EXPORTS) {
                "load an export with `kvctl import`"
            } else {
                "if it is an archive of a backup, unpack it and use the directory"
            };
            return Err(invalid(format!("{name} is not a directory; {remedy}")));
        }
        Err(error) if create && error.kind() == NotFound => {
            check_not_a_file_name(&text)?;
            let warning = missing_parent(path, name).or_else(|| resembled_command(&text));
            create_private_dir(path).map_err(|error| disk_error("create", name, &error))?;
            if let Some(warning) = warning {
                observer.notice(&format!("warning: {warning}"));
            }
        }
        Err(error) => return Err(disk_error("open", name, &error)),
    }
    Ok(Address::Local { root: path.to_owned(), path: path.to_owned() })
}

/// The warning for a new directory whose parent is missing too.
fn missing_parent(path: &Path, name: &str) -> Option<String> {
    let is_missing = |dir: &&Path| !dir.as_os_str().is_empty() && !dir.exists();
    let top = path.ancestors().skip(1).take_while(is_missing).last()?;
    Some(format!(
        "created {name}, although {} did not exist either; check that the path is right and that its volume \
         is mounted",
        printable(&top.to_string_lossy())
    ))
}

/// The warning for a new directory whose name may have been meant as a subcommand.
fn resembled_command(text: &str) -> Option<String> {
    let word = text.to_ascii_lowercase();
    let is_near = |known: &&str| {
        let mistakes = if MISTYPED.contains(known) { 1 + usize::from(known.len() > 5) } else { 0 };
        word.bytes().all(|byte| byte.is_ascii_alphabetic())
            && word.starts_with(&known[..1])
            && strsim::osa_distance(&word, known) <= mistakes
    };
    let (_, command) = COMMANDS.iter().find(|(words, _)| words.iter().any(is_near))?;
    Some(format!("created the directory ./{text}; if you meant a command, run `{command}`"))
}

fn check_not_a_file_name(text: &str) -> Result<(), Error> {
    if !has_extension(text, &ARCHIVES) && !has_extension(text, &EXPORTS) {
        return Ok(());
    }
    let text = printable(text);
    Err(invalid(format!(
        "{text} looks like the name of a file, but a backup is a directory; use `kvctl export` for a \
         single file, or write {text}/ to create that directory"
    )))
}

fn has_extension(text: &str, extensions: &[&str]) -> bool {
    text.rsplit_once('.').is_some_and(|(_, last)| extensions.contains(&&*last.to_ascii_lowercase()))
}

/// Returns the id of the backup whose own directory is `dir`, if it is one. With `create`, that is an error.
async fn single_backup(
    dir: &Place,
    entries: &[Entry],
    create: bool,
) -> Result<Option<BackupId>, Error> {
    #[derive(Deserialize)]
    struct Named {
        id: BackupId,
    }
    if entries.iter().any(|entry| id_of(entry).is_some()) {
        return Ok(None);
    }
    let has = |test: fn(&str) -> bool| entries.iter().any(|it| !it.is_dir && test(&it.name));
    let (has_data, has_manifest) = (has(is_data_file), has(|name| name == MANIFEST));
    let mut manifest = bytes::Bytes::new();
    if has_manifest {
        match dir.join(MANIFEST).read(MAX_MANIFEST_BYTES).await {
            Ok(Content::Whole(content)) => manifest = content,
            // An unrelated file that cannot be read must not prevent a backup.
            Err(error) if has_data || !create => return Err(error),
            _ => {}
        }
    }
    let is_backup = manifest.starts_with(MAGIC.as_bytes())
        || (has_data && (!create || has_manifest || has(|name| name == MARKER)));
    let name = &dir.name;
    if !is_backup {
        return Ok(None);
    } else if create {
        return Err(invalid(format!(
            "{name} is the directory of one backup; use the directory above it, or a new one"
        )));
    }
    // The catalog checks the rest of the manifest.
    let body = manifest.splitn(2, |&byte| byte == b'\n').nth(1).unwrap_or_default();
    let problem = if has_manifest { "is truncated or corrupt" } else { "is missing" };
    let named: Named = serde_json::from_slice(body)
        .map_err(|_| Error::bad_request("file", format!("{name}/{MANIFEST} {problem}")))?;
    Ok(Some(named.id))
}
