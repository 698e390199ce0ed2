//! Compares the gossip keys that the agents have saved.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quorate_core::wire::Key;

use super::World;

const LAN_KEYRING: &str = "serf/local.keyring";

impl World {
    /// Whether an enrolled client encrypts with a key that no server has any more.
    pub(super) fn has_old_key(&self, host: usize) -> bool {
        if !self.scenario.has_enrollment() || host < self.scenario.servers {
            return false;
        }
        let keys = |host| self.keyring(host, LAN_KEYRING).unwrap_or_default();
        let is_known = |key| (0..self.scenario.servers).any(|server| keys(server).contains(key));
        keys(host).first().is_some_and(|key| !is_known(key))
    }

    /// Checks that the WAN pool of an enrolled server has exactly the twins of its LAN keys, in the
    /// same order. A key that was not made under enforcement is its own twin.
    pub(super) fn compare_keyrings(&self, server: usize) -> Result<(), String> {
        let lan = self.keyring(server, LAN_KEYRING)?;
        let wan = self.keyring(server, "wan/serf/local.keyring")?;
        let credential = self.data_file(server, "gossip-credential")?;
        let due = Vec::from_iter(lan.iter().map(|key| twin(key, &credential)));
        if wan == due {
            return Ok(());
        }
        Err(format!("n{} has the LAN keys {lan:?}, and {wan:?} instead of {due:?}", server + 1))
    }

    fn keyring(&self, host: usize, name: &str) -> Result<Vec<Key>, String> {
        let damaged = || format!("{name} of n{} is damaged", host + 1);
        let file = self.data_file(host, name)?;
        let texts: Vec<String> = serde_json::from_slice(&file).map_err(|_| damaged())?;
        let parse = |text: &String| Key::new(&STANDARD.decode(text).ok()?).ok();
        texts.iter().map(|text| parse(text).ok_or_else(damaged)).collect()
    }
}

/// The twin of `key`, given a server's credential file, which contains the authority's secret. The
/// format of that file is private, so this tries each position in it. A wrong secret does not
/// match the tag of the key, and leaves the key as it is.
fn twin(key: &Key, credential: &[u8]) -> Key {
    let mut twins = credential.array_windows().map(|secret| key.twin(secret));
    twins.find(|twin| twin != key).unwrap_or_else(|| key.clone())
}
