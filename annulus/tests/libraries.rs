//! The harness's load engine and the transfer library, called directly against a real node.

use std::sync::Arc;

use annulus_harness::cluster::{Layout, READY};
use annulus_harness::load::{Load, Op, Order, Spec};
use annulus_transfer::backup::{self, Chain, Dest, Location, PrunePlan, Retention};
use annulus_transfer::{Connection, Silent, restore};

use crate::support::{connect, start_with_shards};

#[tokio::test]
async fn load_reports_a_lost_write_in_a_read_and_in_the_read_back() {
    let cluster = start_with_shards("load", &Layout { nodes: 1, ..Layout::default() }, 4).await;
    let client = connect(&cluster).await;
    let spec = Spec {
        mix: vec![(Op::Get, 1)],
        order: Order::Rotating,
        deadline: READY,
        ..Spec::steady(2, 1)
    };
    for reads in [0, 2] {
        let mut load = Load::new(spec.clone(), vec![client.clone()]);
        load.preload().await.unwrap();
        load.finish(&client).await.unwrap();
        client.delete(load.register_name(0)).await.unwrap();
        load.resume_for(reads);
        load.join().await.unwrap();
        assert_eq!(load.ensure_no_failures().is_err(), reads > 0);
        assert!(load.finish(&client).await.is_err());
    }
}

#[tokio::test]
async fn transfer_refuses_options_that_it_would_guess_or_ignore() {
    let cluster = start_with_shards("transfer", &Layout { nodes: 1, ..Layout::default() }, 4).await;
    let connection = Connection::new(connect(&cluster).await, READY);
    let path = cluster.path().join("backups");
    let dest = Dest::create(&Location::new(&path), READY, Arc::new(Silent)).await.unwrap();
    Box::pin(backup::take(&connection, &dest, &backup::Options::default())).await.unwrap();
    let error = PrunePlan::new(&dest, &Retention::default()).await.unwrap_err();
    assert!(error.to_string().contains("set keep"), "{error}");

    let mut options = restore::Options::default();
    (options.keys, options.settings) = (restore::Keys::Missing, true);
    let chain = Chain::find(&dest, None).await.unwrap();
    let error = restore::Plan::new(&connection, &dest, chain, &options).await.err().unwrap();
    assert!(error.to_string().contains("all keys or with none"), "{error}");
}
