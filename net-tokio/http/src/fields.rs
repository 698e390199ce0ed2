//! The fields that `?filter=` can select, for each type of result. Names are those in the JSON.

use store::text::filter::{
    Field,
    Kind::{Bool, List, Map, MapOf, Number, Object, Text, Texts},
};

/// What `?filter=` can select in the reply of a route.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Filterable {
    /// The JSON pointer of the list or object to filter in the finished reply. With `None`, the
    /// handler has to apply the filter itself, as handlers that read the catalog view always do.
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

/// Lists the fields of an object, in the order in which errors name them. Each row has field names
/// and their common type.
macro_rules! fields {
    ($($($name:ident),+: $kind:expr;)+) => { &[$($(Field(stringify!($name), $kind)),+),+] };
}

/// The filterable fields of a gossip member, with Serf's field names.
pub(crate) const MEMBER: &[Field] = fields! {
    Name, Addr: Text;
    Port: Number;
    Tags: Map;
    Status, ProtocolMin, ProtocolMax, ProtocolCur, DelegateMin, DelegateMax, DelegateCur: Number;
};

/// The fields of an intention.
pub(crate) const INTENTION: &[Field] = fields! {
    ID, Description, SourceNS, SourceName, DestinationNS, DestinationName, SourceType, Action: Text;
    DefaultAddr, SourcePeer, SourcePartition, DestinationPartition, SourceSamenessGroup: Text;
    DefaultPort: Number;
    Meta: Map;
    Precedence, CreateIndex, ModifyIndex: Number;
};

/// The filterable fields of a config entry of any supported kind.
pub(crate) const CONFIG_ENTRY: &[Field] = fields! {
    Kind, Name, Protocol, Mode, MutualTLSMode: Text;
    Meta: Map;
    MeshGateway: Object(GATEWAY);
    Sources: List(&[Field("Name", Text), Field("Action", Text), Field("Description", Text)]);
};

pub(crate) const NODE: &[Field] = fields! {
    ID, Node, Address, Datacenter: Text;
    TaggedAddresses, Meta: Map;
    Partition, PeerName: Text;
};

const WEIGHTS: &[Field] = &[Field("Passing", Number), Field("Warning", Number)];

const PORTS: &[Field] = &[Field("Name", Text), Field("Port", Number), Field("Default", Bool)];

/// The fields of one entry in a service's `TaggedAddresses`.
const ADDRESSES: &[Field] = &[Field("Address", Text), Field("Port", Number)];

/// The fields of a service's `Proxy` object, which only mesh proxies fill.
pub(crate) const PROXY: &[Field] = fields! {
    DestinationServiceName, DestinationServiceID, LocalServiceAddress: Text;
    LocalServicePort: Number;
    LocalServiceSocketPath, Mode: Text;
    Upstreams: List(UPSTREAM);
    MeshGateway: Object(GATEWAY);
    TransparentProxy: Object(&[Field("OutboundListenerPort", Number)]);
    Expose: Object(&[Field("Checks", Bool), Field("Paths", List(PATH))]);
};

const GATEWAY: &[Field] = &[Field("Mode", Text)];
const UPSTREAM: &[Field] = fields! {
    DestinationType, DestinationNamespace, DestinationPartition, DestinationPeer: Text;
    DestinationName, Datacenter, LocalBindAddress: Text;
    LocalBindPort: Number;
    LocalBindSocketPath, LocalBindSocketMode: Text;
    MeshGateway: Object(GATEWAY);
};
const PATH: &[Field] = fields! {
    ListenerPort: Number;
    Path: Text;
    LocalPathPort: Number;
    Protocol: Text;
    ParsedFromCheck: Bool;
};
/// The fields of a service's `Connect` object.
pub(crate) const CONNECT: &[Field] = &[Field("Native", Bool)];

/// The filterable fields of a service instance.
pub(crate) const SERVICE: &[Field] = fields! {
    Kind, ID, Service: Text;
    Tags: Texts;
    Address: Text;
    TaggedAddresses: MapOf(ADDRESSES);
    Meta: Map;
    Port: Number;
    Ports: List(PORTS);
    Weights: Object(WEIGHTS);
    EnableTagOverride: Bool;
    Proxy: Object(PROXY);
    Connect: Object(CONNECT);
    SocketPath, PeerName: Text;
};

/// The filterable fields of `catalog/service`, which has a service and its node in one object.
pub(crate) const CATALOG_SERVICE: &[Field] = fields! {
    ID, Node, Address, Datacenter: Text;
    TaggedAddresses, NodeMeta: Map;
    ServiceKind, ServiceID, ServiceName: Text;
    ServiceTags: Texts;
    ServiceAddress: Text;
    ServiceTaggedAddresses: MapOf(ADDRESSES);
    ServiceWeights: Object(WEIGHTS);
    ServiceMeta: Map;
    ServicePort: Number;
    ServicePorts: List(PORTS);
    ServiceEnableTagOverride: Bool;
    ServiceProxy: Object(PROXY);
    ServiceConnect: Object(CONNECT);
    ServiceSocketPath, PeerName: Text;
};

pub(crate) const CHECK: &[Field] = fields! {
    Node, CheckID, Name, Status, Notes, Output, ServiceID, ServiceName: Text;
    ServiceTags: Texts;
    Type, Interval, Timeout: Text;
    ExposedPort: Number;
    PeerName: Text;
};

/// The filterable fields of `health/service`: a service instance, its node and their checks.
pub(crate) const INSTANCE: &[Field] =
    &[Field("Node", Object(NODE)), Field("Service", Object(SERVICE)), Field("Checks", List(CHECK))];
