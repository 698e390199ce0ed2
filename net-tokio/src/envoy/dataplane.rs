//! The gRPC method `GetSupportedDataplaneFeatures`, which a server must answer before consul-k8s
//! uses it.

use std::time::Duration;

use prost::Message;
use quorate_agent::{handle::AgentHandle, servers::access::AccessError};
use store::access::Caller;
use tokio::time::timeout;

use super::grpc::{GrpcCall, StreamEnd, UNAUTHENTICATED, UNAVAILABLE};

pub(super) const METHOD: &str =
    "/hashicorp.consul.dataplane.DataplaneService/GetSupportedDataplaneFeatures";
/// Consul's IDs of the dataplane features: watching the servers, signing certificates over gRPC,
/// Envoy's bootstrap parameters, and FIPS. quorate reports all as unsupported. Clients that cannot
/// watch the servers keep the addresses that they were given.
const FEATURES: [i32; 4] = [1, 2, 3, 4];
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Message)]
struct FeatureList {
    #[prost(message, repeated, tag = "1")]
    features: Vec<Feature>,
}

#[derive(Message)]
struct Feature {
    #[prost(int32, tag = "1")]
    name: i32,
    #[prost(bool, tag = "2")]
    is_supported: bool,
}

pub(super) async fn serve(
    handle: &AgentHandle,
    caller: &Caller,
    call: &mut GrpcCall,
) -> Result<(), StreamEnd> {
    timeout(REQUEST_TIMEOUT, call.read::<()>())
        .await
        .map_err(|_| StreamEnd::invalid("no request has arrived"))??;
    handle.access().who(caller).await.map_err(|e| match e {
        AccessError::Unknown => StreamEnd::Refused(UNAUTHENTICATED, "ACL not found"),
        AccessError::NoCopy(_) => StreamEnd::Refused(UNAVAILABLE, "this agent has no ACLs yet"),
    })?;
    let features = FEATURES.map(|name| Feature { name, is_supported: false }).into();
    call.write(&FeatureList { features }).await
}
