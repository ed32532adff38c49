//! Configures an S3-compatible store from the `AWS_*` environment variables.
//!
//! Invariant: without `--s3-role`, a store is built only with static credentials. `object_store` would otherwise ask
//! the instance metadata service for them.
//!
//! Settings are validated here because `object_store` panics on text that does not fit into a URL or a header.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_client::Error;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::{Certificate, ClientOptions, RetryConfig};

use crate::connection::install_tls_provider;
use crate::files::read_credential;

const MAX_CA_BUNDLE_BYTES: u64 = 16 << 20;
const CREDENTIALS: [&str; 2] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"];
/// In order of precedence.
const ENDPOINTS: [&str; 3] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];
const REGIONS: [&str; 2] = ["AWS_REGION", "AWS_DEFAULT_REGION"];

type Variables = BTreeMap<String, String>;

/// Returns the settings for `bucket`, and a description of its endpoint for errors.
pub async fn settings(
    bucket: &str,
    use_role: bool,
    timeout: Duration,
) -> Result<(AmazonS3Builder, String), Error> {
    let variables = variables();
    check(&variables, bucket, use_role).map_err(invalid)?;
    let endpoint = endpoint(&variables).map_err(invalid)?;
    install_tls_provider();
    let mut options = ClientOptions::new()
        .with_connect_timeout(timeout)
        .with_timeout_disabled()
        .with_allow_http(endpoint.as_ref().is_some_and(|url| url.starts_with("http://")));
    if let Some(path) = variables.get("AWS_CA_BUNDLE") {
        let pem = read_credential("AWS_CA_BUNDLE", path.as_ref(), MAX_CA_BUNDLE_BYTES).await?;
        let certificates = Certificate::from_pem_bundle(&pem)
            .map_err(|error| invalid(format!("AWS_CA_BUNDLE is not a PEM file: {error}")))?;
        options = certificates.into_iter().fold(options, ClientOptions::with_root_certificate);
    }
    // The destination times and retries whole requests itself, and signs each attempt anew.
    let retry = RetryConfig { max_retries: 0, ..Default::default() };
    // Unlike a bulk delete, a plain one needs no checksum, and every server has it.
    let mut builder = AmazonS3Builder::new()
        .with_client_options(options)
        .with_retry(retry)
        .with_disable_bulk_delete(true);
    for (name, value) in &variables {
        if let Ok(key) = name.to_ascii_lowercase().parse() {
            builder = builder.with_config(key, value);
        }
    }
    if let Some(url) = &endpoint {
        builder = builder.with_config(AmazonS3ConfigKey::S3Endpoint, url);
    }
    Ok((builder.with_bucket_name(bucket), endpoint.unwrap_or_else(|| "Amazon S3".to_owned())))
}

fn invalid(message: String) -> Error {
    Error::bad_request("dest", message)
}

/// The `AWS_*` variables, without surrounding white space. An empty variable counts as unset.
fn variables() -> Variables {
    std::env::vars_os()
        .filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.to_str()?.trim().to_owned()))
        })
        .filter(|(name, value)| name.starts_with("AWS_") && !value.is_empty())
        .collect()
}

fn check(variables: &Variables, bucket: &str, use_role: bool) -> Result<(), String> {
    let is_name = |text: &str| {
        text.starts_with(|first: char| first.is_ascii_alphanumeric())
            && text.len() <= 255
            && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
    };
    if !is_name(bucket) {
        return Err(format!("{bucket:?} is not a bucket name; use s3://BUCKET/PATH"));
    }
    if !use_role && !CREDENTIALS.iter().all(|name| variables.contains_key(*name)) {
        return Err(format!(
            "no S3 credentials: set {}, or pass --s3-role to use the IAM role of this machine",
            CREDENTIALS.join(" and ")
        ));
    }
    for (name, value) in variables {
        if value.contains(char::is_control) {
            return Err(format!("{name} contains a control character"));
        }
        if REGIONS.contains(&name.as_str()) && !is_name(value) {
            return Err(format!("{name} must be a region such as us-east-1, but is {value:?}"));
        }
    }
    Ok(())
}

fn endpoint(variables: &Variables) -> Result<Option<String>, String> {
    let Some((name, text)) = ENDPOINTS.iter().find_map(|name| variables.get_key_value(*name))
    else {
        return Ok(None);
    };
    let is_plain = |url: &reqwest::Url| {
        let after_scheme = url.as_str().strip_prefix("http://");
        after_scheme.or(url.as_str().strip_prefix("https://")).is_some_and(|rest| {
            rest.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._:/[]".contains(&byte))
        })
    };
    match reqwest::Url::parse(text) {
        Ok(url) if is_plain(&url) => Ok(Some(url.as_str().trim_end_matches('/').to_owned())),
        // The text is not repeated, because it may contain a password.
        _ => Err(format!("{name} must have the form https://HOST[:PORT] or http://HOST[:PORT]")),
    }
}
