//! What the leader makes when somebody first needs it: a CA for services, and their virtual
//! addresses.

use std::net::Ipv4Addr;

use store::{
    access::Caller,
    authority::Root,
    manage::ops::{AssignAddress, EnsureCa, Operation},
};

use super::AclResolver;
use crate::servers::StoreError;

impl AclResolver {
    /// Lets the leader make something, and waits until the copy has it.
    async fn have_made(&self, operation: impl Operation) -> Result<(), StoreError> {
        let made = self.store.run(&Caller::Anybody, operation).await?.map(drop);
        made.map_err(|e| StoreError::NoLeader(e.to_string()))?;
        self.catch_up().await;
        Ok(())
    }

    /// The CAs that sign for services, the latest one last.
    ///
    /// # Errors
    /// There is none yet, and no leader makes one.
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

    /// The virtual address of a service, whose name is in lower case. `exists`: whether it gets one
    /// if it has none.
    ///
    /// # Errors
    /// It needs one, and no leader gives it.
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
