//! The limit on open connections.

use quorate_base::task::BoxFuture;

use store::access::Caller;
use tokio::io::DuplexStream;

use super::super::*;
use crate::{
    acl::AccessConfig,
    handle::AgentHandle,
    rpc::{
        link::Connection,
        message::{Asked, Replied},
    },
};
use quorate_base::task::Task;
use quorate_catalog::testing::{info, view};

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
    let store = Arc::clone(handle.store());
    let (packets, _received) = mpsc::channel(1);
    let port = ServerPort { node, store, packets, answers: Weak::<Nobody>::new() };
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
    let why = handle.store().keys().failures.with(to.ip());
    let why = why.unwrap().to_string();
    assert!(why.starts_with("too many connections are open") && why.ends_with("rpc_max_conns"));
}
