//! JWTs with their JWKS file, and the records of refusals.

use std::time::Duration;

use annulus_runtime::disk::{read_file, replace_file};
use annulus_runtime::{Blocking, Env, RealDisk};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _,
};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::*;
use crate::audit::MAX_RECORDS_PER_SECOND;
use crate::{Access, JwtOptions, OpenError, generate_token};

pub(super) struct Fixture {
    pub(super) dir: TempDir,
    pub(super) env: Env,
}

impl Fixture {
    pub(super) fn new() -> Self {
        let env = Env { clock: clock(), blocking: Blocking::Inline, ..Env::real().unwrap() };
        Self { dir: TempDir::new().unwrap(), env }
    }

    pub(super) fn publish(&self, keys: &[Value]) {
        self.write_jwks(&format!("\u{feff}{:#}\r\n", json!({ "keys": keys })));
    }

    fn write_jwks(&self, text: &str) {
        replace_file(&RealDisk, self.dir.path(), "jwks", text.as_bytes()).unwrap();
    }

    pub(super) fn open(&self) -> Result<Arc<Authority>, OpenError> {
        let jwks_file = self.dir.path().join("jwks");
        let (issuer, audience, roles_claim) = ("idp".into(), "db".into(), "access.my.app".into());
        let jwt = Some(JwtOptions { jwks_file, issuer, audience, roles_claim });
        let audit_log = Some(self.dir.path().join("audit"));
        let authority = Authority::open(&self.env, Options { jwt, audit_log, ..options() })?;
        authority.install(policy(&[user("jwt:ann", &["monitor"])]));
        Ok(authority)
    }

    /// Lets the background tasks run for two seconds of paused time, and reads the log.
    pub(super) async fn audit_log(&self) -> Vec<Value> {
        tokio::time::sleep(Duration::from_secs(2)).await;
        let file = read_file(&RealDisk, &self.dir.path().join("audit"), 1 << 20).unwrap();
        str::from_utf8(&file).unwrap().lines().map(|line| line.parse().unwrap()).collect()
    }
}

fn encode(data: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(data)
}

fn signed<S: AsRef<[u8]>>(header: &Value, claims: &Value, sign: impl Fn(&[u8]) -> S) -> String {
    let message = format!("{}.{}", encode(header.to_string()), encode(claims.to_string()));
    format!("{message}.{}", encode(sign(message.as_bytes())))
}

fn claims() -> Value {
    json!({ "iss": "idp", "aud": ["other", "db"], "sub": "ann", "exp": START_S + 60, "nbf": START_S + 5 })
}

fn ed25519(seed: u8) -> (Ed25519KeyPair, Value) {
    let pair = Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap();
    let jwk =
        json!({ "kty": "OKP", "crv": "Ed25519", "kid": "ed", "x": encode(pair.public_key()) });
    (pair, jwk)
}

fn scrape(caller: &Caller) -> Result<(), Error> {
    caller.check_method("/metrics")
}

#[tokio::test(start_paused = true)]
async fn jwt_needs_the_right_key_algorithm_and_claims() {
    let (ed, ed_jwk) = ed25519(1);
    let (random, curve) = (SystemRandom::new(), &ECDSA_P256_SHA256_FIXED_SIGNING);
    let pkcs8 = EcdsaKeyPair::generate_pkcs8(curve, &random).unwrap();
    let ec = EcdsaKeyPair::from_pkcs8(curve, pkcs8.as_ref(), &random).unwrap();
    let (x, y) = ec.public_key().as_ref()[1..].split_at(32);
    let ec_jwk =
        json!({ "kty": "EC", "crv": "P-256", "kid": "ec", "x": encode(x), "y": encode(y) });
    let shared = json!({ "kty": "oct", "kid": "shared", "k": encode("secret") });
    let fixture = Fixture::new();
    fixture.publish(&[ed_jwk, ec_jwk, shared]);
    let authority = fixture.open().unwrap();

    let header = json!({ "alg": "EdDSA", "kid": "ed" });
    let with = |claim: &str, value: Value| {
        let mut claims = claims();
        claims[claim] = value;
        claims.as_object_mut().unwrap().retain(|_, value| !value.is_null());
        signed(&header, &claims, |message| ed.sign(message))
    };
    let es256 = signed(&json!({ "alg": "ES256" }), &claims(), |it| ec.sign(&random, it).unwrap());
    for token in [with("aud", json!("db")), es256] {
        assert_eq!(bearer(&authority, &token).who_am_i().unwrap().user, "jwt:ann");
    }
    let hmac = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, b"secret");
    let invalid = [
        (with("iss", json!("other")), "wrong issuer"),
        (with("aud", json!("other")), "wrong audience"),
        (with("exp", json!(START_S)), "has expired"),
        (with("nbf", json!(START_S + 61)), "not valid yet"),
        (with("sub", json!("ann\tadmin")), "subject"),
        (with("iss", Value::Null), "lacks"),
        (with("aud", Value::Null), "lacks"),
        (with("exp", Value::Null), "lacks"),
        (signed(&header, &claims(), |it| ed25519(2).0.sign(it)), "signature"),
        (signed(&json!({ "alg": "EdDSA", "kid": "ec" }), &claims(), |it| ed.sign(it)), "algorithm"),
        (signed(&json!({ "alg": "none" }), &claims(), |_| []), "signed JWT"),
        (
            signed(&json!({ "alg": "HS256" }), &claims(), |it| ring::hmac::sign(&hmac, it)),
            "algorithm",
        ),
    ];
    for (token, reason) in &invalid {
        assert_eq!(outcome(scrape(&bearer(&authority, token))), "Unauthenticated", "{reason}");
    }
    let records = fixture.audit_log().await;
    assert_eq!(records.len(), invalid.len());
    for (record, (_, reason)) in records.iter().zip(invalid) {
        assert!(record["detail"].as_str().unwrap().contains(reason), "{record}: {reason}");
    }
}

/// Returns an authority, and a function that signs in with a value of the roles claim.
fn with_groups(fixture: &Fixture) -> (Arc<Authority>, impl Fn(Value) -> Caller) {
    let (key, jwk) = ed25519(1);
    fixture.publish(&[jwk]);
    let authority = fixture.open().unwrap();
    change(&authority, &grant("shop", "shop/", true, false));
    change(&authority, &user("jwt-group:/staff", &["shop"]));
    let own = Arc::clone(&authority);
    (authority, move |groups| {
        let mut claims = claims();
        claims["access"] = json!({ "my.app": groups });
        bearer(&own, &signed(&json!({ "alg": "EdDSA" }), &claims, |it| key.sign(it)))
    })
}

fn read_shop(caller: &Caller) -> Result<(), Error> {
    caller.check_key("get", Access::Read, b"shop/1")
}

#[tokio::test(start_paused = true)]
async fn claim_gives_only_the_roles_that_the_policy_maps_it_to() {
    let fixture = Fixture::new();
    let (authority, sign_in) = with_groups(&fixture);
    for (groups, roles) in [
        (json!("/staff"), &["monitor", "shop"][..]),
        (json!([7, "admin", "/staff", "/staff", null]), &["monitor", "shop"]),
        (
            json!(["admin", "shop", "root", "/Staff", "x\tjwt-group:/staff", "\tadmin"]),
            &["monitor"],
        ),
        (json!({ "/staff": true }), &["monitor"]),
    ] {
        let caller = sign_in(groups.clone());
        let node = authority.node();
        let forwarded = node.on_behalf_of(&caller.forwarded_as()).unwrap();
        for caller in [&caller, &*forwarded] {
            let reply = caller.who_am_i().unwrap();
            assert_eq!(reply.user, "jwt:ann");
            assert_eq!(reply.roles, roles, "{groups}");
            assert_eq!(read_shop(caller).is_ok(), roles.len() == 2, "{groups}");
        }
    }
    assert_eq!(outcome(read_shop(&named(&authority, "jwt-group:/staff"))), "Unauthenticated");

    // A release without groups looks up the whole text as a user, unless it has the suffix of an admin certificate.
    change(&authority, &user("jwt-group:admin", &["shop"]));
    let text = sign_in(json!("admin")).forwarded_as();
    assert!(crate::change::check_name("user", &text).is_err() && !text.ends_with("\tadmin"));
}

#[tokio::test(start_paused = true)]
async fn changes_of_a_group_reach_open_streams() {
    let fixture = Fixture::new();
    let (authority, sign_in) = with_groups(&fixture);
    let (caller, node) = (sign_in(json!(["/staff", "later"])), authority.node());
    let forwarded = node.on_behalf_of(&caller.forwarded_as()).unwrap();
    assert!(read_shop(&caller).is_ok() && read_shop(&forwarded).is_ok());

    change(&authority, &limit("jwt-group:/staff", 1));
    assert_eq!([(); 2].map(|()| outcome(caller.throttle("get", 1))), ["ok", "Overloaded"]);
    change(&authority, &Change::RemoveUser("jwt-group:/staff".into()));
    assert!(read_shop(&caller).is_err() && read_shop(&forwarded).is_err());
    change(&authority, &user("jwt-group:later", &["admin"]));
    assert!(caller.is_admin());
    assert_eq!(outcome(caller.check_method("/annulus.v1.Admin/Recover")), "Forbidden");
}

#[tokio::test(start_paused = true)]
async fn refusal_explains_a_missing_role_or_a_token_that_is_too_long() {
    let fixture = Fixture::new();
    let (authority, sign_in) = with_groups(&fixture);
    let explain =
        |caller: &Caller, path| caller.explain(path, &caller.check_method(path).unwrap_err());
    let with_ids = |count| sign_in((0..count).map(|id| format!("{id:036}")).collect());
    assert_eq!(outcome(scrape(&with_ids(600))), "ok");
    for (caller, path, expected) in [
        (with_ids(700), "/metrics", "above the limit of 32768 bytes"),
        (with_ids(0), "/annulus.v1.Admin/Verify", "needs the operator role; an admin can"),
        (named(&authority, "new"), "/annulus.v1.Kv/Get", "\"new\" has no role; an admin can"),
    ] {
        assert!(explain(&caller, path).contains(expected), "{}", explain(&caller, path));
    }
    assert_eq!(
        explain(&bearer(&authority, "a.b.c"), "/metrics"),
        "the caller is not authenticated"
    );
}

#[tokio::test(start_paused = true)]
async fn rsa_key_accepts_only_its_declared_algorithm() {
    let rsa: Value = include_str!("../../testdata/rsa.json").parse().unwrap();
    for (alg, expected) in
        [(Value::Null, ["ok", "ok"]), (json!("PS256"), ["Unauthenticated", "ok"])]
    {
        let (fixture, mut key) = (Fixture::new(), rsa["key"].clone());
        key["alg"] = alg;
        fixture.publish(&[key]);
        let authority = fixture.open().unwrap();
        let tokens = ["RS256", "PS256"].map(|alg| rsa[alg].as_str().unwrap());
        assert_eq!(tokens.map(|token| outcome(scrape(&bearer(&authority, token)))), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn jwks_reloads_and_a_bad_file_keeps_the_old_keys() {
    let fixture = Fixture::new();
    assert!(fixture.open().unwrap_err().to_string().starts_with("jwks-file: cannot use"));
    fixture.publish(&[json!({ "kty": "oct", "k": "AA" })]);
    assert!(fixture.open().unwrap_err().to_string().contains("no public RSA"));

    let ((old, old_jwk), (new, new_jwk)) = (ed25519(1), ed25519(2));
    let token =
        |key: &Ed25519KeyPair| signed(&json!({ "alg": "EdDSA" }), &claims(), |it| key.sign(it));
    fixture.publish(&[old_jwk]);
    let authority = fixture.open().unwrap();
    let caller = bearer(&authority, &token(&old));
    fixture.write_jwks("{\"keys\": [");
    assert!(tokio::time::timeout(Duration::from_secs(5), caller.revoked(scrape)).await.is_err());
    fixture.publish(&[new_jwk]);
    assert!(tokio::time::timeout(Duration::from_secs(2), caller.revoked(scrape)).await.is_ok());
    assert_eq!(outcome(scrape(&bearer(&authority, &token(&new)))), "ok");
}

#[tokio::test(start_paused = true)]
async fn audit_log_summarises_a_flood_and_keeps_every_action() {
    let fixture = Fixture::new();
    fixture.publish(&[]);
    let authority = fixture.open().unwrap();
    let (secret, token) = generate_token("jwt:ann", 0).unwrap();
    change(&authority, &Change::AddToken(token.clone()));
    let caller = bearer(&authority, &secret);
    for _ in 0..MAX_RECORDS_PER_SECOND + 700 {
        assert!(caller.check_key("put", Access::Write, b"a\n\xff").is_err());
    }
    named(&authority, "root").action("change", "é".repeat(5_000)).end(None);

    let records = fixture.audit_log().await;
    let [first, .., action, summary] = &records[..] else { panic!("{records:?}") };
    assert_eq!(records.len(), MAX_RECORDS_PER_SECOND as usize + 2);
    let expected = json!({
        "time": "1970-01-01T00:16:40.000Z", "event": "refusal", "user": "jwt:ann", "method": "token", "token": token.id,
        "remote": null, "call": "put", "result": "Forbidden", "detail": "needs write access to the key 'a\\n\\xff'",
    });
    assert_eq!(*first, expected);
    assert_eq!((&action["result"], &action["detail"]), (&json!("ok"), &json!("é".repeat(512))));
    assert_eq!((&summary["count"], &summary["users"]), (&json!(700), &json!({ "jwt:ann": 700 })));
}
