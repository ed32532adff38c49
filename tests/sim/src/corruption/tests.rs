//! More corruption than a group can survive never causes a wrong read, unless a start ignores the holes (E7).

use annulus_types::token_of;

use super::*;
use crate::Bug;
use crate::clients::{OP_TIMEOUT, find_cluster, key_name};
use crate::growth_tests::simulate;
use crate::plan::{Growth, Plan};
use crate::routes::Size;
use crate::world::Exit;

/// Puts a hole over one key in all three copies, and restarts the nodes. Asserts whether a read then is wrong.
fn assert_wrong_read(bug: Option<Bug>, is_wrong: bool) {
    let mut plan = Plan::quiet(Size::DEFAULT, Growth::Off);
    for machine in &mut plan.machines {
        (machine.keeps_engine, machine.bug) = (true, bug);
    }
    simulate(plan, async move |world| {
        let (library, name) = (find_cluster(&world).await, key_name(0));
        let route = |name: &str| world.initial_route(name.as_bytes()).group;
        let spared = (1..).map(key_name).find(|it| route(it) != route(&name)).unwrap();
        library.put(spared.clone(), "new").await.unwrap();
        library.put(name.clone(), "old").await.unwrap();
        let version = library.put(name.clone(), "new").await.unwrap().version;
        let (token, mut rows) = (token_of(name.as_bytes()), Vec::new());
        for process in world.processes() {
            let shards = process.node().unwrap().shards();
            let shard = shards.find(token).unwrap();
            let head = || shards.head(&shard).unwrap().unwrap();
            assert!(world.wait_until(OP_TIMEOUT, || head().revision >= version).await);
            let row = key::data(head().prefix, Default::default(), token, name.as_bytes());
            let shards = Some(process.shards_of(shard.group).into_iter().collect());
            rows.push((Extent { node: process.id, shards }, row));
        }
        for (extent, row) in rows {
            let engine = &world.machine(extent.node).engine;
            world.seen.lock().corruptions.push(extent);
            engine.add_hole(row.clone()..key::after(&row)).unwrap();
        }
        assert!(library.get(name.clone()).deadline(OP_TIMEOUT).await.is_err());
        assert_eq!(library.get(spared.clone()).await.unwrap().value.unwrap(), "new");

        for node in world.node_ids() {
            world.machine(node).engine.fail_compaction();
            world.end_process(node, None, Exit::Kill);
            world.boot(node).await;
        }
        assert_eq!(library.get(spared).await.unwrap().value.unwrap(), "new");
        let value = library.get(name).await.unwrap().value.unwrap();
        assert_eq!(value, if is_wrong { "old" } else { "new" });
    });
}

#[test]
fn group_with_a_hole_in_every_copy_fails_reads_and_then_replays_its_log() {
    assert_wrong_read(None, false);
}

#[test]
fn start_that_ignores_a_mended_hole_serves_an_overwritten_value() {
    assert_wrong_read(Some(Bug::HoleIsIgnored), true);
}
