//! The autoscaler's hook: sets the replicas of the StatefulSet through the Kubernetes API.
//!
//! Invariant: it deletes exactly the pods of the nodes that the autoscaler has drained, or fails. The update carries
//! the resource version that was checked, so a concurrent change makes it fail too.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use annulus_runtime::RealDisk;
use annulus_runtime::disk::read_input;
use annulus_text::units::count_in;
use anyhow::{Context as _, ensure};
use clap::Args;
use reqwest::{Certificate, Client, RequestBuilder};
use serde_json::Value;

use super::MAX_PODS;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_FILE_BYTES: u64 = 1 << 20;

#[derive(Debug, Args)]
pub struct ScaleArgs {
    /// Name of the StatefulSet
    #[arg(long)]
    name: String,
    /// Namespace of the StatefulSet
    #[arg(long)]
    namespace: String,
    /// Number of pods
    #[arg(long, env = "AUTOSCALE_NODES", value_name = "N")]
    #[arg(value_parser = count_in(1..=MAX_PODS))]
    replicas: u32,
    /// Addresses of the drained nodes, whose pods may be deleted
    #[arg(long, env = "AUTOSCALE_REMOVE_ADDRS", value_name = "HOST:PORT,…")]
    drained: Option<String>,
    /// Directory with the service account's files `token` and `ca.crt`
    #[arg(long, value_name = "DIR")]
    credentials: PathBuf,
    /// Host of the Kubernetes API
    #[arg(long, env = "KUBERNETES_SERVICE_HOST", value_name = "HOST")]
    api_host: String,
    /// Port of the Kubernetes API
    #[arg(long, env = "KUBERNETES_SERVICE_PORT", value_name = "PORT")]
    api_port: u16,
}

/// Returns the exit code.
pub async fn scale(args: ScaleArgs) -> u8 {
    match Box::pin(run(args)).await {
        Ok(()) => 0,
        Err(error) => {
            eprintln!("annulus statefulset: {error:#}");
            3
        }
    }
}

async fn run(args: ScaleArgs) -> anyhow::Result<()> {
    let ScaleArgs { name, namespace, replicas, drained, credentials, api_host, api_port } = args;
    let read = |file: &str| {
        let path = credentials.join(file);
        read_input(&RealDisk, &path, MAX_FILE_BYTES)
            .with_context(|| format!("cannot read {}", path.display()))
    };
    let token = String::from_utf8_lossy(&read("token")?).trim().to_owned();
    // This fails only if a provider is installed already.
    #[expect(deprecated, reason = "ring is the provider in this build")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let builder = Client::builder().tls_certs_only(Certificate::from_pem_bundle(&read("ca.crt")?)?);
    let client = builder.no_proxy().timeout(REQUEST_TIMEOUT).build()?;
    let host = if api_host.contains(':') { format!("[{api_host}]") } else { api_host };
    let url = format!(
        "https://{host}:{api_port}/apis/apps/v1/namespaces/{namespace}/statefulsets/{name}/scale"
    );

    let mut scale = send(client.get(&url).bearer_auth(&token)).await?;
    let field = scale.pointer_mut("/spec/replicas").context("the StatefulSet has no replicas")?;
    let current: u32 = serde_json::from_value(field.clone())?;
    if current != replicas {
        check_drained(&name, current, replicas, drained.as_deref().unwrap_or(""))?;
        *field = replicas.into();
        let update = client.put(&url).header("content-type", "application/json");
        send(update.bearer_auth(&token).body(scale.to_string())).await?;
    }
    eprintln!("the StatefulSet {name} has {replicas} replicas");
    Ok(())
}

async fn send(request: RequestBuilder) -> anyhow::Result<Value> {
    let reply = request.send().await.context("cannot reach the Kubernetes API")?;
    let status = reply.status();
    let body: Value = serde_json::from_slice(&reply.bytes().await?).unwrap_or_default();
    ensure!(status.is_success(), "the Kubernetes API answered {status}: {}", body["message"]);
    Ok(body)
}

fn check_drained(name: &str, current: u32, replicas: u32, addrs: &str) -> anyhow::Result<()> {
    let deleted: BTreeSet<String> = (replicas..current).map(|n| format!("{name}-{n}")).collect();
    let pods = addrs.split(',').filter_map(|addr| Some(addr.split_once('.')?.0.to_owned()));
    let drained: BTreeSet<String> = pods.collect();
    ensure!(
        deleted == drained,
        "going from {current} to {replicas} replicas would delete the pods {deleted:?}, but the drained ones are \
            {drained:?}; check for pods that have not joined the cluster"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_drained_pods_may_be_deleted() {
        let both = "db-4.peers:7400,db-3.peers:7400";
        for (current, addrs, is_allowed) in [
            (5, both, true),
            (2, "", true),
            (5, "", false),
            (6, both, false),
            (2, both, false),
            (4, "db-1.peers:7400", false),
        ] {
            let checked = check_drained("db", current, 3, addrs);
            assert_eq!(checked.is_ok(), is_allowed, "{current} {addrs}");
        }
    }
}
