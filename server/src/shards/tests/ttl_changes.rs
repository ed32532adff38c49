//! Tests of `Expire`, which changes the TTL of a key without carrying its value.

use annulus_types::Fence;
use annulus_types::limits::VALUE_BYTES;

use super::expiry::{index_in, with_ttl};
use super::history::subscribe;
use super::leases::{GRANT, lease, put_under};
use super::transactions::blocked;
use super::*;

fn expire_if(name: &'static str, ttl_ms: u64, expect: Expect) -> Op {
    let ttl_ms = ttl_ms.try_into().ok();
    Op::Expire(op::Expire { namespace: DEFAULT, key: name.into(), ttl_ms, expect })
}

/// A TTL of 0 removes the deadline.
fn expire(name: &'static str, ttl_ms: u64) -> Op {
    expire_if(name, ttl_ms, Expect::Present)
}

#[test]
fn ttl_change_keeps_the_latest_value_and_reaches_watchers() {
    let mut fixture = Fixture::with_transactions();
    fixture.all([put("a", "old"), with_ttl(put("{a}b", "kept"), 50), subscribe("")]);
    let fence = Fence::new("a", Revision(5));
    let persist = Op::Fenced(op::Fenced { fence, op: Box::new(expire("{a}b", 0)) });
    fixture.all([put("a", "new"), expire("a", 20), expire("a", 100), persist]);
    assert_eq!(index_in(&fixture, SHARD), [(fixture.time_ms() + 101, "a".to_owned())]);
    assert_eq!(fixture.values(["a", "{a}b"]), ["new", "kept"]);
    fixture.idle_for(100);
    assert_eq!(fixture.events(3), ["4: a=new", "5: a=new", "6: {a}b=kept", "7: expire a"]);
    let head = fixture.read("a").head;
    assert_eq!((head.keys, head.bytes), (1, 8));
}

#[test]
fn refused_or_needless_ttl_change_takes_no_revision() {
    let mut fixture = Fixture::with_transactions();
    fixture.all([GRANT, put("a", "1"), put_under(lease(1), "leased"), put("gone", "1")]);
    let failed = |current| Outcome::PreconditionFailed { current };
    assert_eq!(fixture.all([delete("gone"), expire("gone", 5)])[1], failed(None));
    let stale = expire_if("a", 5, Expect::Version(Revision(1)));
    assert_eq!(fixture.one(stale), failed(Some(Revision(2))));
    assert_eq!(fixture.all([expire("leased", 5), expire("leased", 0)]), vec![Outcome::HasLease; 2]);
    assert_eq!((version(&fixture.one(expire("a", 0))), fixture.revision()), (2, 5));
}

#[test]
fn entry_defers_ttl_changes_beyond_its_rewrite_limit_and_keeps_their_order() {
    let mut fixture = Fixture::with_transactions();
    fixture.one(put("a", &"v".repeat(VALUE_BYTES)));
    let outcomes =
        fixture.all([vec![expire("a", 900); 5], vec![delete("a"), put("b", "")]].concat());
    assert_eq!(outcomes[4..6], [blocked("a", false), blocked("a", false)]);
    assert_eq!((version(&outcomes[3]), version(&outcomes[6])), (5, 6));
    assert!(!fixture.machine.still_blocks(SHARD, &outcomes[4].encode()));
    assert_eq!(version(&fixture.one(expire("a", 900))), 7);
}
