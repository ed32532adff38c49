//! Decides from the path and the options what an export writes, or refuses a path that could mean something else.

use std::fs;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;

use annulus_client::Error;
use annulus_text::spelling::nearest;

use super::rows::{FileFormat, Layout};
use crate::errors::file_error;
use crate::files::check_local;

/// These name standard output even if it is redirected to a file.
const STDOUT_PATHS: [&str; 4] = ["-", "/dev/stdout", "/dev/fd/1", "/proc/self/fd/1"];
/// Nothing that an export writes matches these extensions, whatever `--format` says.
const PACKED_EXTENSIONS: [&str; 14] = [
    "gz", "gzip", "tgz", "zst", "zstd", "bz2", "xz", "lz4", "zip", "7z", "tar", "age", "gpg", "enc",
];
/// A path with one of these extensions was almost certainly not meant as a directory.
const FILE_EXTENSIONS: [&str; 21] = [
    "json", "jl", "tsv", "txt", "xls", "xlsx", "ods", "yaml", "yml", "toml", "xml", "sql", "db",
    "sqlite", "rdb", "parquet", "avro", "dat", "bin", "dump", "log",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Output {
    Stdout(Layout),
    /// A named pipe or a character device.
    Pipe(Layout),
    File(Layout),
    Directory,
}

impl Output {
    pub fn of(path: &Path, format: Option<FileFormat>, no_header: bool) -> Result<Self, Error> {
        let layout = |format| match format {
            FileFormat::Jsonl if no_header => {
                Err(Error::bad_request("no_header", "needs a .csv file, or --format csv"))
            }
            format => Ok(Layout { format, has_header: !no_header }),
        };
        if STDOUT_PATHS.iter().any(|name| path.as_os_str() == *name) {
            return layout(format.unwrap_or(FileFormat::Jsonl)).map(Self::Stdout);
        }
        if path.to_string_lossy().contains("://") {
            let why = "export cannot write to a URL; pipe `kvctl export -` into an upload tool, such as \
                       `aws s3 cp - URL`, or use `kvctl backup`";
            return Err(Error::bad_request("path", why));
        }
        check_local("path", path)?;
        let refuse = |why: &str| Err(file_error(path, why));
        let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        let extension = name.rsplit_once('.').map_or("", |(_, extension)| extension);
        let named = format_of(extension);
        let kind = fs::metadata(path).ok().map(|it| it.file_type());
        let has_slash = path.as_os_str().as_encoded_bytes().ends_with(b"/");

        if has_slash || kind.is_some_and(|kind| kind.is_dir()) {
            return if format.is_some() || no_header {
                refuse("--format and --no-header need a file, but this is a directory")
            } else if named.is_some() && !has_slash {
                refuse(
                    "this is a directory; choose another name, or add / to get one file per key in it",
                )
            } else {
                Ok(Self::Directory)
            };
        }
        if PACKED_EXTENSIONS.contains(&extension) {
            return refuse(
                "export does not compress or encrypt; use a pipe, as in `kvctl export - | gzip > all.jsonl.gz`",
            );
        }
        if format.zip(named).is_some_and(|(format, named)| format != named) {
            return refuse("the extension contradicts --format; change one of them");
        }
        let format = format.or(named);
        if kind.is_some_and(|kind| kind.is_fifo() || kind.is_char_device()) {
            return layout(format.unwrap_or(FileFormat::Jsonl)).map(Self::Pipe);
        }
        // Replacing the link would leave its target stale, and following it could destroy an earlier export.
        if let Ok(target) = fs::read_link(path) {
            return refuse(&format!(
                "this is a symbolic link to {}; export to that path, or remove the link",
                target.display()
            ));
        }
        if kind.is_some_and(|kind| !kind.is_file()) {
            return refuse("this is not a file, a directory or a pipe; choose another path");
        }
        let is_file_name = FILE_EXTENSIONS.contains(&extension)
            || nearest(extension, ["jsonl", "ndjson", "csv"]).is_some()
            || name.split('.').skip(1).any(|part| format_of(part).is_some());
        match format {
            Some(format) => layout(format).map(Self::File),
            None if kind.is_some() || is_file_name || no_header => refuse(
                "use a name that ends in .jsonl or .csv, or in / for a new directory, or pass --format",
            ),
            None => Ok(Self::Directory),
        }
    }

    pub fn is_stream(self) -> bool {
        matches!(self, Self::Stdout(_) | Self::Pipe(_))
    }
}

fn format_of(extension: &str) -> Option<FileFormat> {
    match extension {
        "jsonl" | "ndjson" => Some(FileFormat::Jsonl),
        "csv" => Some(FileFormat::Csv),
        _ => None,
    }
}
