//! Looks up the mesh CAs and the virtual IPs of services, which the leader creates on first use.

use std::net::Ipv4Addr;

use store::{
    access::Caller,
    authority::Root,
    manage::ops::{AssignAddress, EnsureCa, Operation},
};

use super::AclResolver;
use crate::store_error::StoreError;

impl AclResolver {
    /// Runs an operation at the leader, and waits until its result has been replicated to this
    /// agent.
    async fn have_made(&self, operation: impl Operation) -> Result<(), StoreError> {
        let made = self.leader.run(&Caller::Anybody, operation).await?.map(drop);
        made.map_err(|e| StoreError::NoLeader(e.to_string()))?;
        self.catch_up().await;
        Ok(())
    }

    /// The CAs that sign for services, the latest one last.
    ///
    /// # Errors
    /// Fails if no CA exists yet and the leader cannot create one.
    pub async fn roots(&self) -> Result<Vec<Root>, StoreError> {
        let read = || self.with_book(|acls| Vec::from_iter(acls.roots().into_iter().cloned()));
        if read().is_empty() {
            self.catch_up().await;
        }
        if read().is_empty() {
            self.have_made(EnsureCa {}).await?;
        }
        Ok(read())
    }

    /// The virtual IP of a service, whose name must be in lower case. If the service `exists` and
    /// has no virtual IP yet, the leader assigns one.
    ///
    /// # Errors
    /// Fails if an address must be assigned and the leader is unreachable or refuses.
    pub async fn address(
        &self,
        service: &str,
        exists: bool,
    ) -> Result<Option<Ipv4Addr>, StoreError> {
        let read = || self.with_book(|acls| acls.addresses().of(service));
        if exists && read().is_none() {
            self.have_made(AssignAddress { service: service.into() }).await?;
        }
        Ok(read())
    }
}
