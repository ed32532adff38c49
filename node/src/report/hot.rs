//! Ranks the busiest keys, shards and listings of all nodes, and hides the names that the caller may not read.

use std::collections::BTreeMap;

use annulus_auth::Caller;
use annulus_proto::v1;
use annulus_types::Error;

use super::diagnostics::Diagnostics;
use crate::forwarding::Collected;

const DEFAULT_LIMIT: u32 = 10;
const MAX_LIMIT: u32 = 100;

impl Diagnostics {
    /// Handles the `Hot` call.
    pub(crate) async fn hot(
        &self,
        request: &v1::HotRequest,
        caller: &Caller,
    ) -> Result<v1::HotReply, Error> {
        let limit = match request.limit {
            0 => DEFAULT_LIMIT,
            limit @ ..=MAX_LIMIT => limit,
            limit => {
                return Err(Error::bad_request(
                    "limit",
                    format!("must be at most {MAX_LIMIT}, got {limit}"),
                ));
            }
        };
        self.view.check_in_cluster()?;
        // Several replicas may serve the reads of a key, so it can rank higher overall than on any of them.
        let others = self.view.collect(request.local, |mut admin| async move {
            admin.hot(v1::HotRequest { header: None, local: true, limit: MAX_LIMIT }).await
        });
        let Collected { mut replies, silent, outdated } = others.await;
        let mut own = self.observer.hot();
        for listing in &mut own.listings {
            let node = self.view.local.info.id.0;
            listing.nodes = vec![v1::NodeCores { node, cores: listing.cores }];
        }
        replies.push(own);
        let listings = rank_listings(&replies, limit as usize);
        let mut reply =
            v1::HotReply { silent, outdated, listings, ..rank(replies, limit as usize) };
        for listing in &mut reply.listings {
            listing.prefix.take_if(|prefix| !caller.may_read(prefix));
        }
        for hot in &mut reply.keys {
            hot.key.take_if(|key| !caller.may_read(key));
        }
        Ok(reply)
    }
}

/// Sums the rates of several nodes, and keeps the `limit` busiest keys and shards.
fn rank(replies: Vec<v1::HotReply>, limit: usize) -> v1::HotReply {
    let (mut all, mut rates) = (v1::HotReply::default(), BTreeMap::<_, (f64, f64)>::new());
    for reply in replies {
        all.reads_per_second += reply.reads_per_second;
        all.writes_per_second += reply.writes_per_second;
        all.window_ms = all.window_ms.max(reply.window_ms);
        // An entry without a key stands for its whole shard.
        let keys = reply.keys.into_iter().filter(|it| it.key.is_some());
        let keys = keys.map(|it| (it.shard, it.key, it.reads_per_second, it.writes_per_second));
        let shards = reply
            .shards
            .into_iter()
            .map(|it| (it.shard, None, it.reads_per_second, it.writes_per_second));
        for (shard, key, reads, writes) in keys.chain(shards) {
            let sum = rates.entry((shard, key)).or_default();
            *sum = (sum.0 + reads, sum.1 + writes);
        }
    }
    let mut rates: Vec<_> = rates.into_iter().collect();
    rates.sort_by(|(_, a), (_, b)| (b.0 + b.1).total_cmp(&(a.0 + a.1)));
    for ((shard, key), (reads_per_second, writes_per_second)) in rates {
        match key {
            Some(_) => {
                all.keys.push(v1::HotKey { key, shard, reads_per_second, writes_per_second })
            }
            None => all.shards.push(v1::HotShard { shard, reads_per_second, writes_per_second }),
        }
    }
    all.keys.truncate(limit);
    all.shards.truncate(limit);
    all
}

/// Sums the listings of several nodes, and keeps the `limit` costliest.
fn rank_listings(replies: &[v1::HotReply], limit: usize) -> Vec<v1::HotListing> {
    let mut sums = BTreeMap::<_, v1::HotListing>::new();
    for listing in replies.iter().flat_map(|reply| &reply.listings) {
        let sum = sums.entry(&listing.prefix).or_default();
        sum.prefix.clone_from(&listing.prefix);
        sum.listings_per_second += listing.listings_per_second;
        sum.cores += listing.cores;
        sum.nodes.extend(&listing.nodes);
    }
    let mut listings: Vec<_> = sums.into_values().collect();
    listings.sort_by(|a, b| b.cores.total_cmp(&a.cores));
    listings.truncate(limit);
    for listing in &mut listings {
        listing.nodes.sort_by_key(|part| part.node);
    }
    listings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_that_is_read_on_several_nodes_ranks_by_its_total() {
        let key = |key: &'static str, reads_per_second, writes_per_second| v1::HotKey {
            key: Some(key.into()),
            shard: 1,
            reads_per_second,
            writes_per_second,
        };
        let node = |keys| v1::HotReply { keys, ..Default::default() };
        let first =
            node(vec![key("written", 0.0, 5.0), key("read", 3.0, 1.0), key("rare", 1.0, 0.0)]);
        let ranked = rank(vec![first, node(vec![key("read", 3.0, 0.0)])], 2);
        assert_eq!(ranked.keys, [key("read", 6.0, 1.0), key("written", 0.0, 5.0)]);
    }

    #[test]
    fn listings_rank_by_their_cores_on_all_nodes() {
        let listing =
            |prefix: &'static str, listings_per_second, parts: &[(u32, f64)]| v1::HotListing {
                prefix: Some(prefix.into()),
                listings_per_second,
                cores: parts.iter().map(|(_, cores)| cores).sum(),
                nodes: parts.iter().map(|&(node, cores)| v1::NodeCores { node, cores }).collect(),
            };
        let node = |listings| v1::HotReply { listings, ..Default::default() };
        let replies = [
            node(vec![listing("job/", 90.0, &[(2, 0.75)]), listing("user:", 20.0, &[(2, 0.5)])]),
            node(vec![listing("user:", 0.0, &[(1, 0.5)])]),
        ];
        assert_eq!(rank_listings(&replies, 1), [listing("user:", 20.0, &[(1, 0.5), (2, 0.5)])]);
    }
}
