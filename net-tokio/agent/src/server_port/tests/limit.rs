//! The limit on open connections.

use std::sync::Weak;

use quorate_base::task::{BoxFuture, Task};
use quorate_catalog::testing::{info, view};
use quorate_core::NodeId;
use quorate_host::net::{TcpListener, TcpStream};
use store::access::Caller;
use tokio::{io::DuplexStream, sync::mpsc};

use crate::{
    acl::AccessConfig,
    handle::AgentHandle,
    rpc::{
        link::{self, Connection, Purpose},
        message::{Asked, Replied},
    },
    server_port::{Answers, listen},
};

#[derive(Debug)]
enum Nobody {}

impl Answers for Nobody {
    fn answer<'a>(&'a self, _: &'a Caller, _: Asked) -> BoxFuture<'a, Replied> {
        match *self {}
    }

    fn serve(&self, _: DuplexStream, _: bool) -> BoxFuture<'_, ()> {
        match *self {}
    }
}

#[tokio::test]
async fn a_connection_above_the_limit_is_closed_with_a_reason() {
    let (handle, _parts) = AgentHandle::new(info(), view(20), AccessConfig::default());
    let node = handle.node().clone();
    let (packets, _received) = mpsc::channel(1);
    let port = handle.store().server_port(node, packets, Weak::<Nobody>::new());
    let listener = TcpListener::bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let to = listener.local_addr().unwrap();
    let _server = Task::start(listen(port, listener, 2));
    let connect = async || {
        let connection = Connection::Plain(TcpStream::connect(to).await.unwrap());
        let member = Some(NodeId::from_bytes([11; 16]));
        link::begin(connection, &handle.info.label, None, Purpose::Everything, member).await
    };
    let _open = [connect().await.unwrap(), connect().await.unwrap()];
    assert!(connect().await.is_err());
    let why = handle.keys().failures.with(to.ip());
    let why = why.unwrap().to_string();
    assert!(why.starts_with("too many connections are open") && why.ends_with("rpc_max_conns"));
}
