//! What the leader makes when somebody first needs it: a CA for services, and their virtual
//! addresses.

use std::net::Ipv4Addr;

use store::{access::Caller, authority::Root, manage::Manage};

use super::AclResolver;
use crate::servers::{StoreError, leaves::random};

impl AclResolver {
    /// Lets the leader make something, and waits until the copy has it.
    async fn have_made(&self, path: &str, item: &str) -> Result<(), StoreError> {
        let (method, path, item) = ("POST".into(), path.into(), item.into());
        let request = Manage { method, path, item, random: random()?, ..Manage::default() };
        let (_, managed) = self.store.manage(&Caller::Anybody, request).await?;
        if managed.status != 200 {
            return Err(StoreError::NoLeader(managed.body));
        }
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
            self.have_made("/v1/connect/ca/sign", "").await?;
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
            self.have_made("/v1/connect/address/{}", service).await?;
        }
        Ok(read())
    }
}
