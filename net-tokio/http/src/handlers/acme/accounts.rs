//! Accounts (RFC 8555, section 7.3): creation, binding to a token, key rollover and deactivation.

use hyper::StatusCode;
use serde_json::{Value, json};
use store::{
    authority::{Account, AccountKey},
    manage::ops::{CheckAcmeBinding, PutAcmeAccount, ReadBindingSeed},
    versions::SENDERS,
};

use super::{
    context::{AcmeContext, AcmeResponse, not_found},
    message::{Problem, SignedRequest, binding_key, malformed},
    orders::random_id,
};

/// The account that has signed a request.
pub(super) struct Requester {
    pub(super) id: String,
    /// The accessor ID of the account's token. Empty if the account was created without ACLs.
    pub(super) accessor: String,
    pub(super) key: AccountKey,
}

fn deactivated() -> Problem {
    Problem::new("unauthorized", "this account was deactivated; register with another key")
        .with_status(StatusCode::UNAUTHORIZED)
}

impl AcmeContext<'_> {
    /// Finds the account that a request names in `kid`, and verifies the signature with its key.
    pub(super) async fn requester(&self, signed: &SignedRequest) -> Result<Requester, Problem> {
        let url = signed.kid.as_ref().ok_or_else(|| malformed("this request needs 'kid'"))?;
        // Use only the account ID at the end, because another agent may have issued the URL.
        let id = url.rsplit('/').next().unwrap_or_default();
        let verify = || {
            let account = self.handle.access().with_book(|acls| acls.accounts().get(id).cloned());
            let none =
                || Problem::new("accountDoesNotExist", "there is no such account; create one");
            let account = account.ok_or_else(none)?;
            let key = account.active_key().ok_or_else(deactivated)?;
            signed.check(&key)?;
            Ok(Requester { id: id.to_owned(), accessor: account.accessor, key })
        };
        self.or_after_catch_up(verify).await
    }

    /// Finds the account with this key. Returns its ID and its record.
    pub(super) fn account_with(&self, key: &AccountKey) -> Option<(String, Account)> {
        self.handle.access().with_book(|acls| {
            key.find(acls.accounts()).map(|(id, account)| (id.to_owned(), account.clone()))
        })
    }

    fn account_url(&self, id: &str) -> String {
        format!("{}/account/{id}", self.base)
    }

    /// The response that describes a valid account. `more` adds or replaces one field.
    fn show_account(&self, id: &str, more: Option<(&str, Value)>) -> AcmeResponse {
        let mut shown =
            json!({ "status": "valid", "orders": format!("{}/orders/{id}", self.base) });
        if let Some((name, value)) = more {
            shown[name] = value;
        }
        AcmeResponse { location: Some(self.account_url(id)), ..AcmeResponse::json(&shown) }
    }

    /// Creates an account, or returns the one that has the request's key. An external account
    /// binding for another token moves an existing account to that token.
    pub(super) async fn new_account(
        &self,
        signed: &SignedRequest,
    ) -> Result<AcmeResponse, Problem> {
        let key = signed.own_key()?;
        let payload = signed.payload()?;
        self.handle.access().catch_up().await;
        let known = self.account_with(&key);
        if known.as_ref().is_some_and(|(_, account)| account.is_deactivated()) {
            return Err(deactivated());
        }
        let only_finds = payload["onlyReturnExisting"] == true;
        let binding = &payload["externalAccountBinding"];
        let binding = if only_finds || binding.is_null() { None } else { Some(binding) };
        let accessor = match (binding, &known) {
            (Some(binding), _) => self.bound(&key, binding, &signed.url).await?,
            (None, Some((_, known))) => known.accessor.clone(),
            (None, None) if only_finds => {
                return Err(Problem::new("accountDoesNotExist", "this key has no account"));
            }
            (None, None) if self.handle.access().is_controlled() => {
                let what = "an account needs a token; 'quorate acme' prints what to set";
                return Err(Problem::new("externalAccountRequired", what));
            }
            (None, None) => {
                self.must_be_here()?;
                String::new()
            }
        };
        let id = match known {
            Some((id, known)) if known.accessor == accessor => {
                return Ok(self.show_account(&id, None));
            }
            Some((id, _)) => id,
            None => {
                // A new account's ID is its key's thumbprint. Another account may have that ID
                // already, because an account keeps its ID after a key rollover.
                let id = key.thumbprint();
                let is_taken =
                    self.handle.access().with_book(|acls| acls.accounts().contains_key(&id));
                if is_taken { random_id() } else { id }
            }
        };
        self.save(&id, &Account { key: key.into(), accessor, created: 0 }, None).await?;
        let binding = binding.map(|binding| ("externalAccountBinding", binding.clone()));
        Ok(AcmeResponse { status: StatusCode::CREATED, ..self.show_account(&id, binding) })
    }

    /// Has the leader store an account. If the account itself requests the change, `signer` is its
    /// key before the change.
    async fn save(
        &self,
        id: &str,
        account: &Account,
        signer: Option<&AccountKey>,
    ) -> Result<(), Problem> {
        let signer = signer.map(AccountKey::thumbprint);
        self.ask_leader(PutAcmeAccount { id: id.into(), account: account.clone(), signer }).await?;
        self.handle.access().catch_up().await;
        Ok(())
    }

    /// Verifies an external account binding for `key`, and returns the accessor ID of its token.
    pub(super) async fn bound(
        &self,
        key: &AccountKey,
        binding: &Value,
        url: &str,
    ) -> Result<String, Problem> {
        let binding = SignedRequest::of(binding)?;
        let accessor = match &binding.kid {
            Some(kid) if binding.url == url && binding.nonce.is_none() => kid.clone(),
            _ => {
                let what =
                    "the external account binding needs 'kid', the request's 'url', and no nonce";
                return Err(malformed(what));
            }
        };
        let hash = self.handle.access().with_book(|acls| acls.hash_of(&accessor));
        let is_by_hash = hash.is_some_and(|hash| binding.is_by_secret(&binding_key(&hash)));
        if is_by_hash && !self.accepts_hash(key, &accessor) {
            let what = "this HMAC key creates no more accounts, because every agent can compute \
                        it; 'quorate acme' prints the new one for the same token";
            return Err(Problem::new("unauthorized", what));
        }
        let is_by_token = is_by_hash || self.is_by_seed(&binding, &accessor).await?;
        if is_by_token && AccountKey::new(&binding.payload()?).as_ref() == Some(key) {
            return Ok(accessor);
        }
        let what = "the external account binding is wrong: its token was deleted, or the HMAC key \
                    belongs to another one; 'quorate acme' prints what to set";
        Err(Problem::new("unauthorized", what))
    }

    /// Whether a binding counts whose key follows from the hash of the token. If the cluster
    /// enforces the policies of hosts, it counts only for an account that has this token already.
    fn accepts_hash(&self, key: &AccountKey, accessor: &str) -> bool {
        !self.handle.access().with_book(|acls| acls.enforces_hosts())
            || self.account_with(key).is_some_and(|(_, known)| known.accessor == accessor)
    }

    /// Whether a binding is signed with the key that only servers and the token's owner have.
    async fn is_by_seed(&self, binding: &SignedRequest, accessor: &str) -> Result<bool, Problem> {
        let has_old_server =
            self.handle.view().live_servers().any(|m| m.record.protocol.1 < SENDERS);
        if has_old_server || !self.handle.store().is_enrolled() {
            return Ok(false);
        }
        if !self.handle.info.role.is_server() {
            return self.ask_leader(CheckAcmeBinding {}).await;
        }
        let seed = self.ask_leader(ReadBindingSeed { accessor: accessor.into() }).await?;
        Ok(seed.is_some_and(|seed| binding.is_by_secret(&binding_key(&seed))))
    }

    /// Shows or deactivates an account. No mail is ever sent, so contacts are not kept.
    pub(super) async fn update_account(
        &self,
        by: &Requester,
        id: &str,
        payload: &Value,
    ) -> Result<AcmeResponse, Problem> {
        if id != by.id {
            return Err(Problem::new("unauthorized", "this is the URL of another account"));
        }
        if payload["status"] != "deactivated" {
            return Ok(self.show_account(id, None));
        }
        let account =
            Account { key: by.key.clone().into(), accessor: by.accessor.clone(), created: 0 };
        self.save(id, &account.deactivated(), Some(&by.key)).await?;
        Ok(self.show_account(id, Some(("status", "deactivated".into()))))
    }

    /// The orders of an account that this agent knows.
    pub(super) fn list_orders(&self, by: &Requester, id: &str) -> Result<AcmeResponse, Problem> {
        if id != by.id {
            return Err(not_found("list of orders"));
        }
        let all = self.orders.of_account(id).into_iter();
        let urls: Vec<_> = all.map(|order| format!("{}/order/{order}", self.base)).collect();
        Ok(AcmeResponse::json(&json!({ "orders": urls })))
    }

    /// Gives an account another key. The payload is a request that the new key has signed.
    pub(super) async fn change_key(
        &self,
        by: &Requester,
        outer: &SignedRequest,
    ) -> Result<AcmeResponse, Problem> {
        let inner = SignedRequest::of(&outer.payload()?)?;
        let key = inner.own_key()?;
        let change = inner.payload()?;
        if inner.url != outer.url || inner.nonce.is_some() {
            return Err(malformed("the inner JWS needs the 'url' of the outer one, and no nonce"));
        }
        let old = AccountKey::new(&change["oldKey"]);
        if change["account"].as_str() != outer.kid.as_deref() || old.as_ref() != Some(&by.key) {
            return Err(malformed("'account' and 'oldKey' must be those that sign the request"));
        }
        self.handle.access().catch_up().await;
        if let Some((other, _)) = self.account_with(&key) {
            let taken = malformed("an account has this key").with_status(StatusCode::CONFLICT);
            return Err(Problem { location: Some(self.account_url(&other)), ..taken });
        }
        let account = Account { key: key.into(), accessor: by.accessor.clone(), created: 0 };
        self.save(&by.id, &account, Some(&by.key)).await?;
        Ok(self.show_account(&by.id, None))
    }
}
