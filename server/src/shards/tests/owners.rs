//! Tests that writers belong to the user who opened them.

use super::dedup::{open, with_id};
use super::*;
use crate::outcome::MutationStatus;

fn open_as(fixture: &mut Fixture, user: u8) -> Revision {
    fixture.one(by(user, &Op::OpenWriter(op::OpenWriter { token: Token(0) })));
    Revision(fixture.revision())
}

#[test]
fn another_user_can_neither_use_nor_query_nor_close_a_writer() {
    let mut fixture = Fixture::new();
    let (token, writer) = (Token(0), open_as(&mut fixture, 1));
    let mut fixture = fixture.restarted();
    let mutation = with_id(writer, 1, 1, &put("a", "1"));
    let status = Op::OpStatus(op::OpStatus { token, writer, seq: 1 });
    let close = Op::CloseWriter(op::CloseWriter { token, writer });
    let before = files_of(&fixture);
    for op in [&mutation, &status, &close] {
        assert_eq!(fixture.one(by(2, op)), Outcome::Forbidden, "{op:?}");
    }
    assert_eq!(files_of(&fixture), before);

    assert_eq!(version(&fixture.one(by(1, &mutation))), 2);
    assert_eq!(
        fixture.one(by(2, &mutation)),
        Outcome::Forbidden,
        "a replay would reveal the outcome"
    );
    let found = fixture.one(by(1, &status));
    assert!(matches!(found, Outcome::Status { status: MutationStatus::Applied { .. }, .. }));
    fixture.one(by(1, &close));
    assert_eq!(fixture.one(by(1, &mutation)), Outcome::WriterExpired);
}

#[test]
fn retry_is_recognised_after_authentication_is_turned_on_or_off() {
    let mut fixture = Fixture::new();
    let unowned = with_id(open(&mut fixture), 1, 1, &put("a", "1"));
    let first = fixture.one(unowned.clone());
    assert_eq!(fixture.one(by(1, &unowned)), first);

    let owned = with_id(open_as(&mut fixture, 1), 1, 1, &put("a", "2"));
    let first = fixture.one(by(1, &owned));
    assert_eq!((fixture.one(owned), fixture.revision()), (first, 4));
}

#[test]
fn owner_is_not_stored_before_the_version_upgrade() {
    let mut fixture = Fixture { version: 2, ..Fixture::new() };
    let opening = Op::OpenWriter(op::OpenWriter { token: Token(0) });
    assert_eq!((fixture.one(by(1, &opening)), fixture.revision()), (Outcome::NotHere, 0));
}
