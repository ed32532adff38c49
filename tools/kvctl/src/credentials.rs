//! The TLS and token options of `kvctl`, which `annulus init` and `annulus dev` share.
//!
//! Invariants:
//! - A token is sent only over TLS.
//! - No help text, error or `Debug` output contains a token. `ANNULUS_TOKEN` is therefore not a clap argument, and
//!   errors omit the name of the token file, which may be the token itself by mistake.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use annulus_client::{Builder, Error};
use annulus_text::decode::decode_text;
use annulus_tls::ClientTls;
use annulus_transfer::files::read_credential;
use clap::Args;
use serde_json::Value;

const TOKEN_VARIABLE: &str = "ANNULUS_TOKEN";
const TOKEN_OPTION: &str = "token-file";
const MAX_TOKEN_FILE_BYTES: u64 = 64 * 1024;
const HEADING: &str = "TLS and authentication";

/// The options that secure a client's connections and identify its user.
#[derive(Clone, Debug, Default, Args)]
// Without this, clap would use the comment above as the help of the enclosing command.
#[command(about = None, long_about = None)]
#[non_exhaustive]
pub struct Credentials {
    /// Use TLS, and trust the CA certificates in this PEM file
    #[arg(id = "client_ca", long = "ca", env = "ANNULUS_CA", value_name = "FILE")]
    #[arg(global = true, help_heading = HEADING)]
    pub ca: Option<PathBuf>,
    /// Authenticate with the client certificate in this PEM file
    #[arg(id = "client_cert", long = "cert", env = "ANNULUS_CERT", value_name = "FILE")]
    #[arg(global = true, help_heading = HEADING)]
    pub cert: Option<PathBuf>,
    /// Private key of the client certificate, as a PEM file
    // The default id `key` belongs to the positional argument of many commands.
    #[arg(id = "client_key", long = "key", env = "ANNULUS_KEY", value_name = "FILE")]
    #[arg(global = true, help_heading = HEADING)]
    pub key: Option<PathBuf>,
    /// Authenticate with the API token or JWT in this file [default: the token in ANNULUS_TOKEN, if any]
    #[arg(long, value_name = "FILE", global = true, help_heading = HEADING)]
    pub token_file: Option<PathBuf>,
    /// Whether `ANNULUS_TOKEN` is ignored.
    #[arg(skip)]
    ignores_variable: bool,
}

impl Credentials {
    /// Credentials that consist of a client certificate, whatever the environment contains.
    #[must_use]
    pub fn from_files(ca: PathBuf, cert: PathBuf, key: PathBuf) -> Self {
        Self {
            ca: Some(ca),
            cert: Some(cert),
            key: Some(key),
            token_file: None,
            ignores_variable: true,
        }
    }

    /// No credentials, whatever the environment contains.
    pub(crate) fn none() -> Self {
        Self { ignores_variable: true, ..Self::default() }
    }

    /// Reads the files, and sets TLS and the token on `builder`.
    ///
    /// # Errors
    /// `BadRequest` for an invalid file or token, or if an option needs another one.
    pub async fn configure(&self, builder: Builder) -> Result<Builder, Error> {
        self.configure_with(builder, std::env::var_os(TOKEN_VARIABLE)).await
    }

    async fn configure_with(
        &self,
        builder: Builder,
        variable: Option<OsString>,
    ) -> Result<Builder, Error> {
        let variable = variable.filter(|token| !token.is_empty() && !self.ignores_variable);
        let Some(tls) = self.tls()? else {
            let field = match (&self.token_file, variable) {
                (Some(_), _) => TOKEN_OPTION,
                (None, Some(_)) => TOKEN_VARIABLE,
                (None, None) => return Ok(builder),
            };
            return Err(Error::bad_request(field, "a token is sent only over TLS; add --ca FILE"));
        };
        let builder = builder.tls(tls);
        match (&self.token_file, variable) {
            (Some(path), _) => with_token_file(builder, path).await,
            (None, Some(text)) => {
                Ok(builder.token(parse_token(TOKEN_VARIABLE, text.as_encoded_bytes())?))
            }
            (None, None) => Ok(builder),
        }
    }

    /// Reads the certificates, or returns `None` if TLS is off.
    pub(crate) fn tls(&self) -> Result<Option<ClientTls>, Error> {
        let identity = match (&self.cert, &self.key) {
            (Some(cert), Some(key)) => Some((cert, key)),
            (None, None) => None,
            (Some(_), None) => return Err(Error::bad_request("cert", "also needs --key FILE")),
            (None, Some(_)) => return Err(Error::bad_request("key", "also needs --cert FILE")),
        };
        let Some(ca) = &self.ca else {
            let error = Error::bad_request("cert", "also needs --ca FILE, which turns on TLS");
            return identity.map_or(Ok(None), |_| Err(error));
        };
        let tls = ClientTls::from_ca_file(ca)
            .map_err(|error| Error::bad_request("ca", error.to_string()))?;
        let Some((cert, key)) = identity else { return Ok(Some(tls)) };
        let tls = tls.identity_files(cert, key);
        tls.map(Some).map_err(|error| Error::bad_request("cert", error.to_string()))
    }
}

async fn with_token_file(builder: Builder, path: &Path) -> Result<Builder, Error> {
    let bytes =
        read_credential(TOKEN_OPTION, path, MAX_TOKEN_FILE_BYTES).await.map_err(|error| {
            let text = error.to_string();
            let why = text.rsplit(": ").next().unwrap_or_default();
            Error::bad_request(TOKEN_OPTION, format!("cannot read the file: {why}"))
        })?;
    let token = parse_token(TOKEN_OPTION, &bytes)?;
    // The client reads a plain file again, so that a long-running command survives the token's rotation.
    let text = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes);
    let is_plain_file = text.trim_ascii() == token.as_bytes() && path.is_file();
    Ok(if is_plain_file { builder.token_file(path) } else { builder.token(token) })
}

/// Extracts a token from text, or from the JSON that `auth token create` prints when its output is redirected.
fn parse_token(field: &str, bytes: &[u8]) -> Result<String, Error> {
    let text = decode_text(bytes).unwrap_or_default();
    let document: Value = serde_json::from_str(&text).unwrap_or_default();
    let token = document["token"].as_str().unwrap_or(text.trim());
    // The characters of a bearer token in RFC 6750.
    let is_valid = |c: char| c.is_ascii_alphanumeric() || "-._~+/=".contains(c);
    if token.is_empty() || !token.chars().all(is_valid) {
        return Err(Error::bad_request(
            field,
            "must contain one API token or JWT, and nothing else",
        ));
    }
    Ok(token.to_owned())
}

#[cfg(test)]
mod tests {
    use annulus_client::Client;
    use annulus_tls::issue::{Authority, Validity};

    use super::*;

    #[test]
    fn token_is_found_however_the_file_was_saved() {
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..50 {
            let (token, _) = annulus_auth::generate_token("ada", 0).unwrap();
            let body = match random.bool() {
                true => token.clone(),
                false => format!("{{\"user\":\"ada\",\"token\":\"{token}\"}}"),
            };
            let bom = random.choice(["", "\u{feff}"]).unwrap();
            let text =
                format!("{bom}{body}{}", random.choice(["", "\n", "\r\n", " \n\n"]).unwrap());
            let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
            for bytes in [text.as_bytes(), &utf16] {
                assert_eq!(parse_token("file", bytes), Ok(token.clone()), "{text:?}");
            }
        }
        for bytes in [&b""[..], b"\n", b"secret\nsecret", b"Bearer secret", b"secret\xff", b"{}"] {
            assert!(!parse_token("file", bytes).unwrap_err().to_string().contains("secret"));
        }
    }

    #[tokio::test]
    async fn incomplete_options_are_rejected_without_showing_the_token() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::new("test", Validity::days(1)).unwrap();
        authority.issued().write(dir.path(), "ca").unwrap();
        let (ca, some) = (Some(dir.path().join("ca.pem")), || Some(PathBuf::from("secret")));
        let none = Credentials::default;
        for (credentials, variable, expected) in [
            (none(), Some("secret"), "only over TLS"),
            (Credentials { token_file: some(), ..none() }, None, "only over TLS"),
            (Credentials { cert: some(), ..none() }, None, "--key"),
            (Credentials { key: some(), ..none() }, None, "--cert"),
            (Credentials { cert: some(), key: some(), ..none() }, None, "--ca"),
            (Credentials { ca: ca.clone(), ..none() }, Some("a secret"), "one API token"),
            (Credentials { ca, token_file: some(), ..none() }, Some("t"), "cannot read the file"),
        ] {
            let configured =
                credentials.configure_with(Client::builder(), variable.map(Into::into));
            let message = configured.await.unwrap_err().to_string();
            assert!(message.contains(expected) && !message.contains("secret"), "{message}");
        }
        assert!(none().configure_with(Client::builder(), Some("".into())).await.is_ok());
    }
}
