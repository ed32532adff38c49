//! The calls that several workloads make, through the client library that the run tests.
//!
//! They take a key's name within the run, and have the run's deadline.

use annulus_client::{Consistency, Error, Fence, Found, LeaseId, Revision, TxnValue};
use serde::Deserialize;
use serde_json::json;

use super::context::{ClientContext, NO_NUMBER};
use crate::python::{self, Object};

/// The result of a read. An absent key has no value, and version 0.
#[derive(Default, Deserialize)]
pub(super) struct Stored {
    /// Bytes that are not UTF-8 are replaced, which leaves a value that no workload writes.
    pub(super) value: Option<String>,
    pub(super) version: u64,
}

impl From<&Found> for Stored {
    fn from(found: &Found) -> Self {
        Self::new(found.value.as_deref(), found.version)
    }
}

impl From<&TxnValue> for Stored {
    fn from(found: &TxnValue) -> Self {
        Self::new(found.value.as_deref(), found.version)
    }
}

impl Stored {
    fn new(value: Option<&[u8]>, version: Revision) -> Self {
        Self { value: value.map(|it| String::from_utf8_lossy(it).into_owned()), version: version.0 }
    }

    /// Converts a reply of a Redis gateway, which has no version.
    fn unversioned(value: Option<&[u8]>) -> Self {
        Self::new(value, Revision(0))
    }

    /// Converts the results of Python, which has `None` for an absent key.
    pub(super) fn or_absent(found: Vec<Option<Self>>) -> Vec<Self> {
        found.into_iter().map(Option::unwrap_or_default).collect()
    }

    /// Returns `None` if the key is absent or the value is not numeric.
    pub(super) fn number<N: std::str::FromStr>(&self) -> Option<N> {
        self.value.as_ref()?.parse().ok()
    }

    /// Returns the number, [`NO_NUMBER`] for a non-numeric value, or `None` if the key is absent.
    pub(super) fn seen(&self) -> Option<u64> {
        self.value.as_ref().map(|_| self.number().unwrap_or(NO_NUMBER))
    }
}

/// Reads a key through a Python client or session.
pub(super) async fn get_in_python(
    reader: &Object,
    key: String,
    consistency: serde_json::Value,
) -> Result<Stored, Error> {
    let entry = reader.call::<Option<_>>("get", json!({"key": key, "consistency": consistency}));
    Ok(entry.await?.unwrap_or_default())
}

/// Parses the id of a lease that a Python client has returned.
pub(super) fn lease_id(text: &str) -> Result<LeaseId, Error> {
    text.parse().map_err(|_| Error::bad_request("lease", format!("{text:?} is not a lease id")))
}

impl ClientContext {
    pub(super) async fn get(&self, name: &str) -> Result<Stored, Error> {
        let key = self.run.key(name);
        if let Some(gateway) = self.gateway() {
            let value: Option<Vec<u8>> = gateway.command(&self.random, "GET", &key, None).await?;
            return Ok(Stored::unversioned(value.as_deref()));
        }
        if let Some(http) = self.http() {
            let Some((value, version)) = http.get(&key).await? else {
                return Ok(Stored::default());
            };
            return Ok(Stored::new(Some(&value), Revision(version)));
        }
        if let Some(python) = &self.python {
            return get_in_python(python, key, python::consistency(&Consistency::Linearizable))
                .await;
        }
        Ok(Stored::from(&self.client.get(key).deadline(self.shape.deadline).await?))
    }

    /// Reads keys at one instant. Unlike the other calls, it takes keys that have the run's prefix.
    pub(super) async fn txn_get(&self, keys: Vec<String>) -> Result<Vec<Stored>, Error> {
        if let Some(gateway) = self.gateway() {
            let values = gateway.mget(&keys).await?;
            return Ok(values.iter().map(|it| Stored::unversioned(it.as_deref())).collect());
        }
        if let Some(python) = &self.python {
            return python.call("txn_get", json!({"keys": keys})).await.map(Stored::or_absent);
        }
        let found = self.client.txn_get(keys).deadline(self.shape.deadline).await?;
        Ok(found.iter().map(Stored::from).collect())
    }

    /// Returns the new version, or 0 through a Redis gateway.
    pub(super) async fn put(&self, name: &str, value: String) -> Result<u64, Error> {
        if let Some(gateway) = self.gateway() {
            let key = self.run.key(name);
            return gateway.command(&self.random, "SET", &key, Some(value)).await.map(|()| 0);
        }
        if let Some(http) = self.http() {
            return http.put(&self.run.key(name), value).await;
        }
        self.put_under(name, value, None, None).await
    }

    /// Like [`ClientContext::put`], under a lease or a fence.
    pub(super) async fn put_under(
        &self,
        name: &str,
        value: String,
        lease: Option<LeaseId>,
        fence: Option<Fence>,
    ) -> Result<u64, Error> {
        let key = self.run.key(name);
        if let Some(python) = &self.python {
            let lease = lease.map(|lease| lease.to_string());
            let fence = fence.map(|Fence { key, token, .. }| {
                python::instance("Fence", &json!([String::from_utf8_lossy(&key), token.0]))
            });
            let arguments = json!({"key": key, "value": value, "lease": lease, "fence": fence});
            return python.call("put", arguments).await;
        }
        let mut put = self.client.put(key, value).deadline(self.shape.deadline);
        if let Some(lease) = lease {
            put = put.lease(lease);
        }
        if let Some(fence) = fence {
            put = put.fence(fence);
        }
        Ok(put.await?.version.0)
    }

    /// Writes a key that has `version`, or is absent if that is `None`. Returns the new version.
    pub(super) async fn cas(
        &self,
        name: &str,
        version: Option<u64>,
        value: String,
        lease: Option<LeaseId>,
    ) -> Result<u64, Error> {
        let key = self.run.key(name);
        if let (Some(http), None) = (self.http(), lease) {
            return http.cas(&key, version, value).await;
        }
        if let Some(python) = &self.python {
            let lease = lease.map(|lease| lease.to_string());
            let arguments = json!({"key": key, "value": value, "version": version, "lease": lease});
            return python.call("cas", arguments).await;
        }
        let cas = self.client.cas(key, version.map(Revision), value).deadline(self.shape.deadline);
        Ok(if let Some(lease) = lease { cas.lease(lease) } else { cas }.await?.version.0)
    }

    /// Deletes a key, if it has `version` or that is `None`.
    pub(super) async fn delete(&self, name: &str, version: Option<u64>) -> Result<(), Error> {
        let key = self.run.key(name);
        if let (Some(gateway), None) = (self.gateway(), version) {
            return gateway.command(&self.random, "DEL", &key, None).await;
        }
        match (self.http(), version) {
            (Some(http), None) => return http.delete(&key).await,
            (Some(http), Some(version)) => return http.delete_once(&key, version).await,
            (None, _) => {}
        }
        if let Some(python) = &self.python {
            return python.call("delete", json!({"key": key, "version": version})).await;
        }
        let delete = self.client.delete(key).deadline(self.shape.deadline);
        if let Some(version) = version { delete.if_version(Revision(version)) } else { delete }
            .await
            .map(drop)
    }
}
