//! A program that uses what release 0.1.6 added to the client library. It compiles and works unchanged with every later
//! release.

use std::time::Duration;

use annulus_client::{Client, Error};
use annulus_proto::v1;

const LONG: Duration = Duration::from_secs(30);

/// Needs a cluster with state machine version 6. The argument names every field, so this compiles only while it has
/// exactly those of the release.
pub async fn program(endpoints: Vec<String>) -> Result<(), Error> {
    let client = Client::builder().endpoints(endpoints).connect().await?;
    let admin = client.admin().deadline(LONG);
    let mode = v1::BalanceMode::Shards;
    let change = v1::BalanceChange { mode: Some(mode.into()), after_ms: Some(60_000) };
    admin.change_balance(change, false).await?;
    assert_eq!(admin.growth().await?.balance.unwrap().mode(), mode);
    Ok(())
}
