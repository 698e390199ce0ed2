//! What the cluster keeps about removed hosts.

use super::*;
use crate::access::revocations::{self, MAX_REVOCATIONS, PREFIX, Revocation, SAVED};

#[test]
fn restored_revocations_join_those_of_the_cluster_up_to_the_limit() {
    let (mut cluster, count) = (Cluster::new(), MAX_REVOCATIONS as u64 + 1000);
    let entry = |index: u64| {
        let one = Revocation { index, hash: index.to_string(), ..Revocation::default() };
        // Only the snapshot has every other one.
        put(revocations::keys(&format!("{index:05}"))[index as usize % 2].clone(), &one, None)
    };
    cluster.apply((0..count).map(entry).collect());
    for _ in 0..20 {
        cluster.apply(keep_revoked(&cluster.state, &cluster.acls));
    }
    assert!(keep_revoked(&cluster.state, &cluster.acls).is_empty());
    for prefix in [PREFIX, SAVED] {
        let kept = cluster.state.own().tree(prefix).map(|(key, _)| key[prefix.len()..].parse());
        assert!(kept.eq((1000..count).map(Ok)), "{prefix}");
    }
    assert_eq!(cluster.acls.revoked().by_accessor.len(), MAX_REVOCATIONS);
}
