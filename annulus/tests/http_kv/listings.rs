//! The order, bounds and delimiter of listings over HTTP.

use serde_json::json;

use super::Curl;

pub(super) async fn check(curl: &Curl) {
    // A prefix with a tag reads one shard, and one without merges all of them.
    for root in ["tree/", "%7Btree%7D/"] {
        for name in ["a", "b/1", "b/2", "c", "d/1"] {
            assert_eq!(curl.send("PUT", &format!("/{root}{name}"), "", b"v").await.status, 200);
        }
        for (query, expected) in [
            ("prefix=ROOT&reverse=true", &["d/1", "c", "b/2", "b/1", "a"][..]),
            ("prefix=ROOT&from=ROOTb/2", &["b/2", "c", "d/1"]),
            ("prefix=ROOT&to=ROOTc", &["a", "b/1", "b/2"]),
            ("from=ROOTb/1&to=ROOTd/1&reverse", &["c", "b/2", "b/1"]),
            ("from=ROOTc&to=ROOTc", &[]),
            ("prefix=ROOT&delimiter=/", &["a", "b/", "c", "d/"]),
            ("prefix=ROOT&delimiter=/&reverse", &["d/", "c", "b/", "a"]),
        ] {
            let query = query.replace("ROOT", root);
            assert_eq!(names(curl, &query).await, expected, "{query}");
        }
    }

    let page = curl.get("?prefix=tree/&delimiter=/&limit=2", "").await.json();
    assert_eq!(page["entries"][0]["value"], "v");
    assert_eq!(page["entries"][1], json!({"key": "tree/b/", "version": 0, "is_prefix": true}));
    let token = page["next_page"].as_str().unwrap();
    let turned = curl.get(&format!("?prefix=tree/&delimiter=/&reverse&page={token}"), "").await;
    assert_eq!(turned.status, 400, "a page token belongs to one order: {}", turned.json());
}

/// Lists in pages of two, and returns the keys without their first segment.
async fn names(curl: &Curl, query: &str) -> Vec<String> {
    let mut names = Vec::new();
    let mut next = Some(String::new());
    while let Some(token) = next {
        let reply = curl.get(&format!("?{query}&limit=2&page={token}"), "").await;
        let page = reply.json();
        assert_eq!(reply.status, 200, "{query}: {page}");
        for entry in page["entries"].as_array().unwrap() {
            let (_, name) = entry["key"].as_str().unwrap().split_once('/').unwrap();
            names.push(name.to_owned());
        }
        next = page["next_page"].as_str().map(str::to_owned);
    }
    names
}
