//! The unvalidated fields of services and checks, from a configuration file, an HTTP request or a
//! command. The parsers for all three look up the names and types of the fields here.

use std::time::Duration;

type Text = Option<String>;
type Number = Option<i64>;
type Flag = Option<bool>;
type Time = Option<Duration>;
type Texts = Vec<String>;
type Pairs = Vec<(String, String)>;
type Lists = Vec<(String, Vec<String>)>;
type Weights = WeightFields;
type Addresses = Vec<(String, AddressFields)>;

/// A mutable reference to a field, tagged with its type, through which a parser stores the value.
#[derive(Debug)]
#[allow(missing_docs, reason = "the types say everything")]
pub enum Slot<'a> {
    /// A string field. An empty string counts as unset.
    Text(&'a mut Text),
    Number(&'a mut Number),
    Flag(&'a mut Flag),
    Time(&'a mut Time),
    Texts(&'a mut Texts),
    Pairs(&'a mut Pairs),
    Lists(&'a mut Lists),
    Weights(&'a mut Weights),
    Addresses(&'a mut Addresses),
}

/// Fields that can be found by their names.
pub trait Fields {
    /// All fields, each with its name in configuration files.
    fn fields(&mut self) -> Vec<(&'static str, Slot<'_>)>;

    /// Finds a field. `TLSSkipVerify` and `tls_skip_verify` are the same name.
    fn find(&mut self, name: &str) -> Option<(&'static str, Slot<'_>)> {
        self.fields().into_iter().find(|(known, _)| letters(known).eq(letters(name)))
    }
}

/// A name in lower case and without underscores.
pub(super) fn letters(name: &str) -> impl Iterator<Item = u8> {
    name.bytes().filter(|b| *b != b'_').map(|b| b.to_ascii_lowercase())
}

/// Defines structs that implement [`Fields`]. The fields after `and` cannot be found by name, so
/// each parser handles them itself.
macro_rules! fields {
    ($(
        $(#[$about:meta])*
        pub struct $of:ident { $($(#[$meaning:meta])* $name:ident: $kind:ident,)* }
        $(and { $($(#[$other_meaning:meta])* $other:ident: $type:ty,)* })?
    )*) => {$(
        $(#[$about])*
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        #[allow(missing_docs, reason = "they have the names and meanings of Consul's fields")]
        pub struct $of {
            $($(#[$meaning])* pub $name: $kind,)*
            $($($(#[$other_meaning])* pub $other: $type,)*)?
        }

        impl Fields for $of {
            fn fields(&mut self) -> Vec<(&'static str, Slot<'_>)> {
                vec![$((stringify!($name), Slot::$kind(&mut self.$name)),)*]
            }
        }
    )*};
}

fields! {
    /// The fields of a service, before they are checked.
    pub struct ServiceFields {
        id: Text,
        name: Text,
        tags: Texts,
        address: Text,
        port: Number,
        tagged_addresses: Addresses,
        meta: Pairs,
        weights: Weights,
        enable_tag_override: Flag,
        /// `connect-proxy` for a proxy, and unset for an ordinary service.
        kind: Text,
        /// The Unix socket on which the service listens.
        socket_path: Text,
    } and {
        /// The settings of a proxy as JSON, see [`super::proxy_settings`].
        proxy: Option<String>,
        /// Whether the service speaks the mesh's TLS itself, without a proxy (`connect.native`).
        native: bool,
        /// The systemd unit that runs the service. Its outgoing mesh connections get the service's
        /// identity (`connect.unit`).
        unit: Option<String>,
        /// The Unix user that runs the service. Its outgoing mesh connections get the service's
        /// identity (`connect.user`).
        user: Option<String>,
        /// The sidecar proxy to register together with the service (`connect.sidecar_service`).
        sidecar: Option<Box<ServiceFields>>,
        checks: Vec<CheckFields>,
        /// The service's named ports. If `port` is unset, the default among them takes its place.
        ports: Vec<PortFields>,
    }

    /// A tagged address of a service, such as `wan`.
    pub struct AddressFields {
        address: Text,
        port: Number,
    }

    /// One of several ports of a service.
    pub struct PortFields {
        name: Text,
        port: Number,
        default: Flag,
    }

    /// The weights of a service.
    pub struct WeightFields {
        passing: Number,
        warning: Number,
    }

    /// The fields of a check, before they are checked.
    pub struct CheckFields {
        id: Text,
        name: Text,
        notes: Text,
        service_id: Text,
        status: Text,
        ttl: Time,
        http: Text,
        method: Text,
        header: Lists,
        body: Text,
        disable_redirects: Flag,
        tls_server_name: Text,
        tls_skip_verify: Flag,
        tcp: Text,
        tcp_use_tls: Flag,
        udp: Text,
        /// A local address on which a socket must be open. Consul has no such check.
        listening: Text,
        grpc: Text,
        grpc_use_tls: Flag,
        h2ping: Text,
        /// Whether an `h2ping` check uses TLS. The default is true.
        h2ping_use_tls: Flag,
        args: Texts,
        docker_container_id: Text,
        /// The name of a Windows service that must be running.
        os_service: Text,
        alias_node: Text,
        alias_service: Text,
        interval: Time,
        timeout: Time,
        output_max_size: Number,
        success_before_passing: Number,
        failures_before_warning: Number,
        failures_before_critical: Number,
        deregister_critical_service_after: Time,
    }
}

impl ServiceFields {
    /// The port for clients that do not name one: `port`, the default in `ports`, or their first.
    pub fn default_port(&self) -> Option<i64> {
        let marked = self.ports.iter().find(|port| port.default == Some(true));
        self.port.filter(|port| *port != 0).or_else(|| marked.or(self.ports.first())?.port)
    }
}

impl WeightFields {
    /// Whether a service can have these weights.
    pub fn are_valid(&self) -> bool {
        let is_weight = |value: Option<i64>, least| (least..=65_535).contains(&value.unwrap_or(1));
        is_weight(self.passing, 1) && is_weight(self.warning, 0)
    }
}
