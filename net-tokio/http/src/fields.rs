//! The fields that `?filter=` can select, for each type of result. Names are those in the JSON.

use store::text::filter::{
    Field,
    Kind::{Bool, List, Map, MapOf, Number, Object, Text, Texts},
};

/// What `?filter=` can select in the reply of a route.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Filterable {
    /// The place of the list or object whose elements are filtered, as a JSON pointer. `None`: the
    /// handler filters, because the reply does not contain the elements.
    pub(crate) place: Option<&'static str>,
    /// The fields of an element.
    pub(crate) fields: &'static [Field],
}

pub(super) const fn list(fields: &'static [Field]) -> Option<Filterable> {
    Some(Filterable { place: Some(""), fields })
}

pub(super) const fn within(place: &'static str, fields: &'static [Field]) -> Option<Filterable> {
    Some(Filterable { place: Some(place), fields })
}

pub(super) const fn by_handler(fields: &'static [Field]) -> Option<Filterable> {
    Some(Filterable { place: None, fields })
}

/// A member, with the names and numbers of Serf.
pub(crate) const MEMBER: &[Field] = &[
    Field("Name", Text),
    Field("Addr", Text),
    Field("Port", Number),
    Field("Tags", Map),
    Field("Status", Number),
    Field("ProtocolMin", Number),
    Field("ProtocolMax", Number),
    Field("ProtocolCur", Number),
    Field("DelegateMin", Number),
    Field("DelegateMax", Number),
    Field("DelegateCur", Number),
];

/// A rule for who may connect to whom.
pub(crate) const INTENTION: &[Field] = &[
    Field("ID", Text),
    Field("Description", Text),
    Field("SourceNS", Text),
    Field("SourceName", Text),
    Field("DestinationNS", Text),
    Field("DestinationName", Text),
    Field("SourceType", Text),
    Field("Action", Text),
    Field("DefaultAddr", Text),
    Field("DefaultPort", Number),
    Field("Meta", Map),
    Field("Precedence", Number),
    Field("CreateIndex", Number),
    Field("ModifyIndex", Number),
];

/// A node.
pub(crate) const NODE: &[Field] = &[
    Field("ID", Text),
    Field("Node", Text),
    Field("Address", Text),
    Field("Datacenter", Text),
    Field("TaggedAddresses", Map),
    Field("Meta", Map),
    Field("Partition", Text),
    Field("PeerName", Text),
];

const WEIGHTS: &[Field] = &[Field("Passing", Number), Field("Warning", Number)];

const PORTS: &[Field] = &[Field("Name", Text), Field("Port", Number), Field("Default", Bool)];

/// Other addresses of a service, by the name of the network.
const ADDRESSES: &[Field] = &[Field("Address", Text), Field("Port", Number)];

/// What only proxies between services have. Filters exclude them.
pub(crate) const PROXY: &[Field] = &[
    Field("DestinationServiceName", Text),
    Field("DestinationServiceID", Text),
    Field("LocalServiceAddress", Text),
    Field("LocalServicePort", Number),
    Field("LocalServiceSocketPath", Text),
    Field("Mode", Text),
    Field("Upstreams", List(UPSTREAM)),
    Field("MeshGateway", Object(GATEWAY)),
    Field("TransparentProxy", Object(&[Field("OutboundListenerPort", Number)])),
    Field("Expose", Object(&[Field("Checks", Bool), Field("Paths", List(PATH))])),
];

const GATEWAY: &[Field] = &[Field("Mode", Text)];
const UPSTREAM: &[Field] = &[
    Field("DestinationType", Text),
    Field("DestinationNamespace", Text),
    Field("DestinationPartition", Text),
    Field("DestinationPeer", Text),
    Field("DestinationName", Text),
    Field("Datacenter", Text),
    Field("LocalBindAddress", Text),
    Field("LocalBindPort", Number),
    Field("LocalBindSocketPath", Text),
    Field("LocalBindSocketMode", Text),
    Field("MeshGateway", Object(GATEWAY)),
];
const PATH: &[Field] = &[
    Field("ListenerPort", Number),
    Field("Path", Text),
    Field("LocalPathPort", Number),
    Field("Protocol", Text),
    Field("ParsedFromCheck", Bool),
];
/// Whether a service is its own proxy.
pub(crate) const CONNECT: &[Field] = &[Field("Native", Bool)];

/// A service of a node.
pub(crate) const SERVICE: &[Field] = &[
    Field("Kind", Text),
    Field("ID", Text),
    Field("Service", Text),
    Field("Tags", Texts),
    Field("Address", Text),
    Field("TaggedAddresses", MapOf(ADDRESSES)),
    Field("Meta", Map),
    Field("Port", Number),
    Field("Ports", List(PORTS)),
    Field("Weights", Object(WEIGHTS)),
    Field("EnableTagOverride", Bool),
    Field("Proxy", Object(PROXY)),
    Field("Connect", Object(CONNECT)),
    Field("SocketPath", Text),
    Field("PeerName", Text),
];

/// A service together with its node, in one object.
pub(crate) const CATALOG_SERVICE: &[Field] = &[
    Field("ID", Text),
    Field("Node", Text),
    Field("Address", Text),
    Field("Datacenter", Text),
    Field("TaggedAddresses", Map),
    Field("NodeMeta", Map),
    Field("ServiceKind", Text),
    Field("ServiceID", Text),
    Field("ServiceName", Text),
    Field("ServiceTags", Texts),
    Field("ServiceAddress", Text),
    Field("ServiceTaggedAddresses", MapOf(ADDRESSES)),
    Field("ServiceWeights", Object(WEIGHTS)),
    Field("ServiceMeta", Map),
    Field("ServicePort", Number),
    Field("ServicePorts", List(PORTS)),
    Field("ServiceEnableTagOverride", Bool),
    Field("ServiceProxy", Object(PROXY)),
    Field("ServiceConnect", Object(CONNECT)),
    Field("ServiceSocketPath", Text),
    Field("PeerName", Text),
];

/// A health check.
pub(crate) const CHECK: &[Field] = &[
    Field("Node", Text),
    Field("CheckID", Text),
    Field("Name", Text),
    Field("Status", Text),
    Field("Notes", Text),
    Field("Output", Text),
    Field("ServiceID", Text),
    Field("ServiceName", Text),
    Field("ServiceTags", Texts),
    Field("Type", Text),
    Field("ExposedPort", Number),
    Field("PeerName", Text),
];

/// A service with its node and their checks.
pub(crate) const INSTANCE: &[Field] =
    &[Field("Node", Object(NODE)), Field("Service", Object(SERVICE)), Field("Checks", List(CHECK))];
