//! Tests that wait for a token to expire, which takes at least a minute.
//!
//! Tests start in alphabetical order. In a later folder, such a test would still run when all
//! others have ended.

use std::io::{ErrorKind, Read};

use crate::{
    mesh::proxies::{SOON, ask, closed_host, connect_to_db, proxy, proxy_token},
    support::lab,
};

#[test]
fn connections_end_when_the_token_of_the_proxy_expires() {
    let Some(lab) = lab!() else { return };
    let agent = closed_host(&lab);
    let [secret, _] = proxy_token(&agent, "1m");
    let _proxy = proxy(&agent, &["-virtual=false", &format!("-token={secret}")]);
    let mut open = connect_to_db();
    open.set_read_timeout(Some(4 * SOON)).unwrap();
    assert_eq!(open.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    assert!(ask("127.0.0.1:5000", "hello").is_err());
}
