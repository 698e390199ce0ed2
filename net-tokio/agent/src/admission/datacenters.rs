//! Answers a secondary datacenter that enrolls, or asks for the news of its federation.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use store::{
    access::{AclState, Caller},
    manage::ops::{EnrollDatacenter, Refusal, Site, SiteRequest},
};

use super::HostAdmission;
use crate::{federation::Datacenters, rpc::enroll::SiteGrant};

impl HostAdmission {
    /// Whether this datacenter is linked with another secure one.
    pub(super) fn is_federated(&self) -> bool {
        let has_site = |wan: &Datacenters| wan.answered().iter().any(|name| wan.is_site(name));
        self.federation.is_linked() || self.federation.datacenters().is_some_and(|w| has_site(w))
    }

    pub(super) async fn admit_datacenter(
        &self,
        request: SiteRequest,
    ) -> Result<SiteGrant, Refusal> {
        let failed = |why: &str| Refusal::Failed(why.into());
        let wan =
            self.federation.datacenters().ok_or_else(|| failed("it is not in the WAN pool"))?;
        let starting = || failed("it is still starting");
        let info = self.cluster_info().await.ok_or_else(starting)?;
        // Read the keys before the leader decides. A datacenter that is removed meanwhile must not
        // get the key of the rotation that follows.
        let (ring, secret) =
            self.keys.get().zip(self.host.authority_secret()).ok_or_else(starting)?;
        let keys = ring.keys().map(|key| STANDARD.encode(key.twin(&secret.seed()).reveal()));
        let keys = Vec::from_iter(keys);
        let name = request.name.to_ascii_lowercase();
        let is_in_pool = !wan.servers(&name).is_empty();
        let answer =
            self.leader.run(&Caller::Anybody, EnrollDatacenter { site: (request, is_in_pool) });
        let mut sites = answer.await.map_err(|e| failed(&e.to_string()))??;
        sites.insert(info.datacenter.to_lowercase(), Site { cas: info.cas, ..Site::default() });
        let rekeyed_at = self.access.with_book(AclState::rekeyed_at);
        Ok(SiteGrant { sites, keys, servers: wan.addresses(&info.datacenter), rekeyed_at })
    }
}
