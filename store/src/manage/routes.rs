//! The table of requests that only the leader can answer: the operations of agents, and the routes
//! that agents offer over HTTP and pass on as [`Manage`].

use std::collections::BTreeSet;

use quorate_core::{
    NodeId,
    catalog::{RecordKey, Records, SharedRecord},
};
use serde_json::{Value, json};

use super::{
    acme, address, agent_ca, autopilot, binding, ca, config, elsewhere, external, federation,
    hosts::{
        self, adoption,
        identify::{Evidence, HostRequest},
        invitation::{self, InvitationTerms},
        key_rotation, rekeying,
    },
    intention, journal, legacy_acl, login, method, migration, names, oidc,
    operation::{self, Handled, Step},
    pair, policy, primary, query,
    request::{Manage, Managed, News, Plan, PlanContext, Planned, Then, answer, delete, done},
    role,
    route::{
        Owner::{Both, Here, Primary, PrimaryUnless},
        Right::{Acl, Operator, Public, Token},
        Route,
    },
    suggest, template, token,
};
use crate::{
    access::{
        Access::{Read, Write},
        Need,
        elsewhere::Revoked,
        records,
    },
    authority::{Account, AcmeLeaf},
    journal::{Page, Selection},
    pairs::Sighting,
    state::{
        Key,
        external::{ExternalChange, Verdict},
        migration::Progress,
        own::key,
    },
};

pub use super::{
    acme::binding_seed,
    ca::Certificate,
    external::Binary,
    federation::{
        CREATED_SEPARATELY, Federation, Link, Overview, SecretsAge, Site, SiteRequest, Sites,
        still_exposed,
    },
    hosts::{
        adoption::{Adoption, AdoptionSecrets, Phase, PoolMember},
        bind::Rivals,
        encoding::proof_of,
        enforcement::Announcer,
        issue::{
            Approval, CredentialRequest, Issued, authority_from, authority_of, first_ca, self_issue,
        },
        key_rotation::{Eviction, Rotation, RotationLease},
        limit::HostLimit,
        list::{EditedList, ListEdit},
        receipt::{HeldGrants, Receipt},
        rekeying::{ExposedToken, Exposure},
        server_report::ServerReport,
        summary::HostSummary,
    },
    operation::{Operation, Refusal},
    primary::{Digests, Followed, Groups, ReadScope, Used},
    route::{Effect, Forwarding, Senders, Subject},
    token::OwnToken,
};

/// Defines [`ROUTES`]. Each row lists the fields of a [`Route`] in their order.
///
/// A row before `@http` also defines a typed [`Operation`], as
/// `Name { argument: Type as place } -> Output, Senders`. `place` is the function of the module
/// `operation` that encodes the argument. The row's handler can use the decoded arguments by name.
/// Such a row must have exactly one line of doc comment. Any agent may send the rows after `@http`,
/// because any user may.
macro_rules! routes {
    (@row $senders:ident $method:ident $pattern:literal $right:expr, $effect:ident,
        $forwarding:ident, $subject:ident, $owner:expr => $handler:expr, $about:literal) => {
        Route {
            method: stringify!($method), pattern: $pattern, right: $right, effect: Effect::$effect,
            forwarding: Forwarding::$forwarding, subject: Subject::$subject, owner: $owner,
            handler: $handler, about: $about, senders: Senders::$senders,
        }
    };
    ($(#[$doc:meta] $name:ident { $($field:ident: $type:ty as $place:ident),* } -> $output:ty,
        $by:ident =
        $m:ident $p:literal $r:expr, $e:ident, $f:ident, $s:ident, $o:expr => $h:expr, $a:literal;)+
    @http $($method:ident $pattern:literal $right:expr, $effect:ident, $forwarding:ident,
        $subject:ident, $owner:expr => $handler:expr, $about:literal;)+) => {
        $(#[$doc]
        #[allow(missing_docs)]
        pub struct $name { $(pub $field: $type),* }

        impl $name {
            /// The route of this operation.
            #[allow(unused_variables)]
            pub const ROUTE: Route = routes!(@row $by $m $p $r, $e, $f, $s, $o => |cx, request| {
                $(let $field: $type = (operation::$place().read)(request, stringify!($field))?;)*
                handle::<$output>(cx, request, $h)
            }, $a);

            /// Reads the arguments of a request for this route. `None` if they are damaged.
            #[allow(unused_variables)]
            pub fn decode(request: &Manage) -> Option<Self> {
                Some(Self {
                    $($field: (operation::$place().read)(request, stringify!($field)).ok()?),*
                })
            }
        }

        impl Operation for $name {
            type Output = $output;

            #[allow(unused_mut)]
            fn encode(self, random: [u8; 32]) -> Manage {
                let mut request = Self::ROUTE.request(random);
                $((operation::$place().write)(&mut request, stringify!($field), self.$field);)*
                request
            }
        })+

        /// All requests that only the leader can answer.
        pub static ROUTES: &[Route] = &[$($name::ROUTE,)+ $(routes!(@row Agents $method $pattern
            $right, $effect, $forwarding, $subject, $owner => $handler, $about),)+];
    };
}

fn handle<T: serde::Serialize>(
    cx: &PlanContext<'_>,
    request: &Manage,
    handler: impl FnOnce(&PlanContext<'_>, &Manage) -> Handled<T>,
) -> Planned {
    handler(cx, request).map(Step::into_plan)
}

routes! {
    /// Reads the caller's own token.
    ReadOwnToken {} -> OwnToken, Agents =
    GET "/v1/acl/token/self" Token, ShowsTokens, Repeatable, Acls, Here =>
        |cx, r| token::own(cx, r).map(Step::Plan), "the token of the request";
    /// Reads the status of ACL replication from the primary datacenter.
    ReadReplication {} -> Value, Agents =
    GET "/v1/acl/replication" Public, ShowsTokens, Repeatable, Acls, Here =>
        |cx, _| primary::status(cx).map(Step::Plan), "whether tokens come from another datacenter";
    /// Bootstraps the ACL system, which creates the first management token.
    BootstrapAcls {} -> Value, Agents =
    PUT "/v1/acl/bootstrap" Public, Changes, Copied, Acls, Primary =>
        |cx, r| token::first(cx, r).map(Step::Plan),
        "create the first token, which may do everything";
    /// Writes a config entry.
    WriteConfigEntry { entry: Vec<u8> as body, cas: Option<String> as parameter } -> bool, Agents =
    PUT "/v1/config" Token, Changes, Copied, Rules, Primary => config::write,
        "write a config entry, such as all intentions for a service; `?cas=`";
    /// Reads the settings of autopilot.
    ReadAutopilot {} -> Value, Agents =
    GET "/v1/operator/autopilot/configuration" Operator(Read), Shows, Stays, Servers, Here =>
        |cx, _| autopilot::read(cx.state).map(Step::Plan), "how these servers replace each other";
    /// Reads a page of the journal of changes, or waits for one.
    ReadJournal { selection: Selection as json } -> Page, Agents =
    GET "/v1/quorate/journal" Token, Shows, Stays, Cluster, Here =>
        |cx, _| journal::read::plan(cx, selection).map(Step::Plan), "";
    /// Reads a page of the steps that undo a write.
    PreviewUndo { selection: Selection as json } -> journal::undo::UndoPage, Agents =
    GET "/v1/quorate/journal/undo" Token, Shows, Copied, Cluster, Here =>
        |cx, _| journal::undo::preview(cx, &selection), "";
    /// Undoes a write of records, by its ID and whether later changes are overwritten.
    UndoRecords { write: (u64, bool) as json } -> usize, Agents =
    PUT "/v1/quorate/journal/undo" Token, Updates, Copied, Replicated, Here =>
        |cx, _| journal::undo::records(cx, write.0, write.1), "";
    /// Records in the journal that the caller has saved a snapshot.
    RecordSnapshot {} -> bool, Agents =
    POST "/v1/quorate/journal/snapshot" Acl(Write), Changes, Stays, Cluster, Here =>
        |_, _| journal::record_snapshot(), "";
    /// Signs a leaf certificate for a service.
    // `host` is a number that identifies the requesting host. It goes into the certificate, which
    // can thus be revoked together with the host's token. It counts only if the agent has not shown
    // that token.
    SignLeaf {
        service: String as item, key: Vec<u8> as base64, host: Option<String> as parameter
    } -> Certificate, Hosts =
    POST "/v1/connect/ca/sign/{*service}" Token, Changes, Stays, Replicated, Here =>
        |cx, r| ca::sign(cx, r, service, key), "";
    /// Creates the CA of the service mesh if there is none.
    EnsureCa {} -> Value, Agents =
    POST "/v1/connect/ca/sign" Token, Changes, Stays, Replicated, Here =>
        |cx, r| ca::signed(cx, r, None).map(|step| Step::Plan(step.into_plan())), "";
    /// Gives a service a virtual IP.
    AssignAddress { service: String as item } -> bool, Vetted =
    POST "/v1/connect/address/{*service}" Public, Changes, Stays, Replicated, Here =>
        |cx, _| address::give(cx, &service), "";
    /// Asks the primary datacenter for intentions, config entries and CAs.
    CompareMesh { digests: Digests as json } -> Groups, Agents =
    POST "/v1/connect/replicate" Token, Changes, Copied, Replicated, Here =>
        |cx, r| primary::compare_connections(cx, r, digests),
        "what the copy of another datacenter lacks: rules and authorities for connections";
    /// Applies `news`, the primary datacenter's answer to `CompareMesh`.
    // Without `news`, it returns the digests of the local records, to be sent in `CompareMesh`.
    FollowMesh { news: Option<Box<News>> as unsent } -> Followed, Servers =
    POST "/v1/connect/follow" Token, Changes, Stays, Replicated, Here =>
        |cx, _| primary::follow_connections(cx, news.as_deref()), "";
    /// Stores a batch of another datacenter's revocations. Returns whether the copy is complete.
    CopyRevocations { datacenter: String as item, revoked: Revoked as json } -> bool, Servers =
    PUT "/v1/connect/revoked/{datacenter}" Token, Changes, Stays, Replicated, Here =>
        |cx, _| elsewhere::copy(cx, &datacenter, &revoked), "";
    /// Signs a certificate for an ACME client.
    SignAcmeLeaf {
        leaf: AcmeLeaf as json, account: Option<String> as parameter
    } -> Certificate, Vetted =
    POST "/v1/acme/sign" Token, Changes, Stays, Replicated, Here =>
        |cx, r| ca::sign_names(cx, r, leaf, account), "";
    /// Creates or changes an ACME account.
    PutAcmeAccount {
        id: String as item, account: Account as json, signer: Option<String> as parameter
    } -> bool, Vetted =
    PUT "/v1/acme/account/{id}" Token, Changes, Stays, Replicated, Here =>
        |cx, _| acme::account(cx, &id, &account, signer.as_deref()), "";
    /// Revokes the certificate of an ACME client.
    RevokeAcmeLeaf { serial: String as item, record: Account as json } -> bool, Vetted =
    PUT "/v1/acme/revocation/{serial}" Token, Changes, Stays, Replicated, Here =>
        |cx, _| acme::revoke(cx, &serial, &record), "";
    /// Says whether the external account binding in an ACME client's request is valid.
    // The leader's agent answers `true` in place of the store, after checking the signature.
    CheckAcmeBinding {} -> bool, Vetted =
    GET "/v1/acme/binding" Token, Shows, Stays, Cluster, Here =>
        |_, _| Ok(Step::Done(Vec::new(), false)), "";
    /// Reads the secret from which the external account binding of a token is derived.
    ReadBindingSeed { accessor: String as item } -> Option<String>, Servers =
    GET "/v1/acme/binding/{accessor}" Token, ShowsSecret, Stays, Cluster, Here =>
        |cx, _| Ok(Step::Done(Vec::new(), acme::seed_of(cx, &accessor))), "";
    /// Adds the agent CAs of a snapshot. Those of an unrelated cluster are a conflict.
    RestoreAgentCas { cas: Vec<(Key, String)> as json } -> bool, Agents =
    PUT "/v1/snapshot/agent-cas" Acl(Write), Changes, Stays, Cluster, Here =>
        |cx, r| {
            federation::check_snapshot(cx, &cas)?;
            agent_ca::restore(cx, r, cas)
        }, "";
    /// Writes external nodes, unless the agent has based the change on outdated catalog records.
    WriteExternal { change: ExternalChange as binary } -> Binary<Verdict>, Vetted =
    PUT "/v1/quorate/external" Token, Changes, Stays, Cluster, Here =>
        |cx, _| external::write(cx, &change), "";
    /// Reads the next page of the records of external nodes.
    ListExternal { after: Option<RecordKey> as binary } -> Binary<Vec<SharedRecord>>, Agents =
    GET "/v1/quorate/external" Token, Shows, Stays, Cluster, Here =>
        |cx, _| external::list(cx, after.as_ref()), "";
    /// Reads the records of external nodes that have these keys.
    ReadExternal { keys: Vec<RecordKey> as binary } -> Binary<Vec<SharedRecord>>, Servers =
    GET "/v1/quorate/external/records" Token, Shows, Stays, Cluster, Here =>
        |cx, _| external::read(cx, &keys), "";
    /// Lets the leader gossip the stored records with these keys, and returns them as signed.
    // The leader's agent answers in place of the store, because its gossip node signs.
    AnnounceExternal { keys: Vec<RecordKey> as binary } -> Binary<Vec<Records>>, Vetted =
    GET "/v1/quorate/external/signed" Token, Shows, Stays, Cluster, Here =>
        |_, _| external::unsigned(&keys), "";
    /// Begins a leadership transfer.
    TransferLeadership { id: Option<String> as parameter } -> Value, Agents =
    POST "/v1/operator/raft/transfer-leader" Operator(Write), Changes, Stays, Servers, Here =>
        |cx, _| transfer(cx, id).map(Step::Plan), "";
    /// Asks the primary datacenter for all tokens, policies and roles.
    CompareAcls { digests: Digests as json } -> Groups, Agents =
    POST "/v1/acl/replicate" Acl(Write), Changes, Copied, Acls, Here =>
        |cx, _| primary::compare(cx, &digests), "what the copy of another datacenter lacks";
    /// Asks the primary datacenter for the tokens with given secrets, and their roles and policies.
    CompareUsedAcls { tokens: Used as json, used: Option<String> as parameter } -> Groups, Agents =
    POST "/v1/acl/used" Token, Changes, Copied, Acls, Here =>
        |cx, _| primary::compare_used(cx, &tokens),
        "the same for the tokens that somebody has used there";
    /// Like `CompareUsedAcls`, and also asks for the roles and policies that local tokens link to.
    CompareLinkedAcls { tokens: Used as json } -> Groups, Servers =
    POST "/v1/acl/linked" Token, Changes, Copied, Acls, Here =>
        |cx, _| primary::compare_linked(cx, &tokens), "";
    /// Says whether and how a secondary datacenter merges the primary's answer into an ACL read.
    ScopeAclRead { item: String as item } -> ReadScope, Servers =
    GET "/v1/acl/scope" Token, Shows, Stays, Acls, Here =>
        |cx, _| Ok(Step::Done(Vec::new(), primary::read_scope(cx, &item))), "";
    /// Applies the ACL records in `news`, a response of the primary datacenter.
    // Without `news`, it returns the next request to send to the primary.
    FollowAcls {
        news: Option<Box<News>> as unsent, used: Option<String> as parameter
    } -> Followed, Servers =
    POST "/v1/acl/follow" Token, Changes, Stays, Acls, Here =>
        |cx, _| primary::follow(cx, news.as_deref(), used.is_some()), "";
    /// Creates the invitation whose secret has this hash.
    CreateInvitation { hash: String as item, terms: InvitationTerms as json } -> Value, Agents =
    PUT "/v1/quorate/invitation/{hash}" Acl(Write), Changes, Stays, Cluster, Here =>
        |cx, _| invitation::create(cx, hash, terms), "";
    /// Like `CreateInvitation`, for the datacenter with a name.
    InviteDatacenter {
        hash: String as item, terms: (String, InvitationTerms) as json
    } -> Value, Agents =
    PUT "/v1/quorate/datacenter-invitation/{hash}" Acl(Write), Changes, Stays, Cluster, Here =>
        |cx, _| federation::invite(cx, hash, &terms.0, terms.1), "";
    /// Enrolls a datacenter. The flag says whether the WAN pool has a live one with its name.
    EnrollDatacenter { site: (SiteRequest, bool) as json } -> Sites, Servers =
    PUT "/v1/quorate/datacenter" Token, Changes, Stays, Cluster, Here =>
        |cx, _| federation::enroll(cx, site.0, site.1), "";
    /// Stores what the primary datacenter has answered. The flag is set for the link of a `join`.
    FollowPrimary { told: (Federation, bool) as json } -> bool, Servers =
    PUT "/v1/quorate/primary" Token, Changes, Stays, Cluster, Here =>
        |cx, _| federation::follow(cx, &told.0, told.1), "";
    /// Reads the secret of the token that stands for the caller's in other datacenters.
    ReadStandIn {} -> Option<String>, Servers =
    GET "/v1/quorate/stand-in" Token, ShowsSecret, Stays, Cluster, Here =>
        |cx, _| Ok(Step::Done(Vec::new(), federation::stand_in(cx))), "";
    /// Reads the place of this datacenter in its federation.
    ReadFederation {} -> Overview, Agents =
    GET "/v1/quorate/datacenters" Operator(Read), Shows, Stays, Cluster, Here =>
        |cx, _| Ok(Step::Done(Vec::new(), federation::overview(cx))),
        "the primary datacenter, and all secure ones";
    /// Enrolls a host. The flag in `host` says whether a gossip member with its name is alive.
    EnrollHost {
        host: (HostRequest, Option<bool>) as json,
        former: Option<String> as parameter, obstacle: Option<String> as parameter,
        member: Option<String> as parameter, rival: Option<String> as parameter,
        renamed: Option<String> as parameter, elsewhere: Option<String> as parameter
    } -> bool, Servers =
    PUT "/v1/quorate/host" Token, Changes, Stays, Cluster, Here =>
        |cx, r| {
            let (host, is_alive) = host;
            let proof = former;
            let evidence = Evidence {
                host, is_alive, proof, obstacle, member, rival, renamed, elsewhere, has_ca: false
            };
            hosts::enroll(cx, r, &evidence)
        }, "";
    /// Returns the name of an enrolled host and, for a server, its node ID.
    // `tag` is the number that identifies the host in its certificates.
    FindHost { tag: u64 as json } -> Option<(String, Option<String>)>, Servers =
    POST "/v1/quorate/host" Token, Shows, Stays, Cluster, Here =>
        |cx, _| Ok(Step::Done(Vec::new(), hosts::registry::find(cx, tag))), "";
    /// Updates the enrollment record of a server from that server's own report.
    ConfirmServer { report: ServerReport as json } -> bool, Servers =
    PUT "/v1/quorate/server" Token, Changes, Stays, Cluster, Here =>
        |cx, r| hosts::server_report::confirm(cx, r, report), "";
    /// Binds a host to its node ID and its grants. Returns what a server may sign for it.
    BindHost { host: (CredentialRequest, Rivals) as json } -> Approval, Servers =
    PUT "/v1/quorate/binding" Token, Changes, Stays, Cluster, Here =>
        |cx, _| hosts::bind::bind(cx, &host.0, &host.1), "";
    /// Notes that the agent `member` runs with the caller's host token under another name.
    ReportAlias { member: NodeId as json } -> bool, Agents =
    PUT "/v1/quorate/alias" Token, Changes, Stays, Cluster, Here =>
        |cx, _| hosts::alias::report(cx, member), "";
    /// Returns the names under which the agent `member` is enrolled, if not as `node`.
    ResolveAlias { node: String as item, member: NodeId as json } -> Vec<String>, Agents =
    GET "/v1/quorate/alias/{node}" Operator(Write), Shows, Stays, Cluster, Here =>
        |cx, _| Ok(Step::Done(Vec::new(), hosts::alias::find(cx, &node, member))), "";
    /// Turns the enforcement of host policies on or off.
    SetEnforcement { is_on: bool as json } -> bool, Agents =
    PUT "/v1/quorate/enforcement" Acl(Write), Changes, Stays, Cluster, Here =>
        |cx, _| {
            federation::check_enforcement(cx, is_on)?;
            hosts::set_enforcement(cx, is_on)
        }, "";
    /// Turns enforcement on in a new cluster.
    StartEnforcement {} -> bool, Servers =
    POST "/v1/quorate/enforcement" Token, Changes, Stays, Cluster, Here =>
        |cx, _| hosts::enforcement::start(cx), "";
    /// Returns the services of each host that enforcement refuses, or `None` for the whole host.
    PreviewEnforcement { hosts: Vec<Announcer> as json } -> Vec<Option<BTreeSet<String>>>, Agents =
    GET "/v1/quorate/enforcement" Operator(Read), Shows, Stays, Cluster, Here =>
        |cx, _| hosts::enforcement::preview(cx, hosts), "";
    /// Like `PreviewEnforcement`, for the leader of an adoption, which has no token.
    ReviewAdoption { hosts: Vec<Announcer> as json } -> Vec<Option<BTreeSet<String>>>, Servers =
    GET "/v1/quorate/adoption/review" Token, Shows, Stays, Cluster, Here =>
        |cx, _| hosts::enforcement::preview(cx, hosts), "";
    /// Notes that a server has joined the adoption whose CA has the fingerprint `ca`.
    ReportAdoption { ca: String as item, server: NodeId as json } -> bool, Servers =
    PUT "/v1/quorate/adoption/joined/{ca}" Token, Changes, Stays, Cluster, Here =>
        |cx, _| adoption::report(cx, &ca, server), "";
    /// Ends an adoption's phase `Servers`, once the leader has reached these with the new CA.
    AdmitClients { reached: Vec<NodeId> as json } -> bool, Servers =
    POST "/v1/quorate/adoption/clients" Token, Changes, Stays, Cluster, Here =>
        |cx, _| adoption::admit_clients(cx, &reached, federation::expose(cx.state)), "";
    /// Enrolls one of the first servers of an adoption.
    // The texts prove that it has the new CA, and in a rekeying its former host token.
    EnrollAdopted { host: (HostRequest, String, Option<String>) as json } -> bool, Servers =
    POST "/v1/quorate/adoption/server" Token, Changes, Stays, Cluster, Here =>
        |cx, r| hosts::enroll_adopted(cx, r, host), "";
    /// Ends an adoption's phase `Clients`, once all hosts have joined.
    CloseAdoption {} -> bool, Servers =
    POST "/v1/quorate/adoption/closing" Token, Changes, Stays, Cluster, Here =>
        |cx, _| operation::commit(adoption::close(cx, federation::obstacle_to_closing(cx))?), "";
    /// Ends an adoption's phase `Closing`.
    EndAdoption {} -> bool, Servers =
    POST "/v1/quorate/adoption/done" Token, Changes, Stays, Cluster, Here =>
        |cx, _| adoption::end(cx), "";
    /// Returns the names of the hosts that have not joined a rekeying.
    ListExposedHosts {} -> BTreeSet<String>, Servers =
    GET "/v1/quorate/rekeying/hosts" Token, Shows, Stays, Cluster, Here =>
        |cx, _| Ok(Step::Done(Vec::new(), rekeying::exposed_hosts(cx).map(|h| h.node).collect())),
        "";
    /// Says what limiting each host to the services that it announces would do.
    PreviewLimits { hosts: Vec<Announcer> as json } -> Vec<HostLimit>, Agents =
    GET "/v1/quorate/host-limits" Acl(Read), Shows, Stays, Cluster, Here =>
        |cx, _| hosts::limit::preview(cx, hosts), "";
    /// Changes the list of services that a host may announce.
    EditList { edit: ListEdit as json } -> EditedList, Agents =
    PUT "/v1/quorate/host-services" Acl(Write), Changes, Stays, Cluster, Here =>
        |cx, _| hosts::list::edit(cx, &edit), "";
    /// Lists the enrolled hosts.
    ListHosts { node: Option<String> as parameter } -> Vec<HostSummary>, Agents =
    GET "/v1/quorate/hosts" Operator(Read), Shows, Stays, Cluster, Here =>
        |cx, _| Ok(Step::Done(Vec::new(), hosts::summary::list(cx, node))),
        "all enrolled hosts; `?node=`";
    /// Revokes the tokens of a host. Returns whether it is or was enrolled.
    RemoveHost { node: String as item, keys: Option<String> as parameter } -> bool, Agents =
    DELETE "/v1/quorate/host/{node}" Operator(Write), Deletes, Stays, Cluster, Here =>
        |cx, _| hosts::remove::remove(cx, &node, &keys.unwrap_or_default()), "";
    /// Asks the leader to rotate the gossip key. Returns the number of the request.
    RequestRotation { evicted: Option<String> as parameter } -> u64, Agents =
    POST "/v1/quorate/rotation" Token, Changes, Stays, Cluster, Here =>
        |cx, _| key_rotation::request(cx, evicted.as_deref()), "";
    /// Reads the progress of evictions and of rotations of the gossip key.
    ReadRotation {} -> Rotation, Agents =
    GET "/v1/quorate/rotation" Token, Shows, Stays, Cluster, Here =>
        |cx, _| key_rotation::progress(cx), "unfinished evictions and rotations of the gossip key";
    /// Fetches the leader's gossip keys, in Base64.
    // The handler only checks the sender. The leader's agent puts the keys into the answer.
    FetchGossipKeys {} -> Vec<String>, Agents =
    GET "/v1/quorate/rotation/keys" Token, ShowsSecret, Stays, Cluster, Here =>
        |cx, _| key_rotation::permit_fetch(cx), "";
    /// Takes or renews the lease for a rotation of the gossip key, unless another rotation has it.
    HoldRotation { holder: u64 as json } -> bool, Agents =
    PUT "/v1/quorate/rotation" Token, Changes, Stays, Cluster, Here =>
        |cx, _| key_rotation::hold(cx, holder), "";
    /// Releases the lease for a rotation of the gossip key.
    ReleaseRotation { holder: u64 as json } -> bool, Agents =
    DELETE "/v1/quorate/rotation" Token, Changes, Stays, Cluster, Here =>
        |cx, _| key_rotation::release(cx, holder), "";
    /// Replaces the token with which the leader copies from Consul during a live migration.
    ReplaceMigrationToken { secret: Vec<u8> as body } -> bool, Hosts =
    PUT "/v1/quorate/migration/token" Public, Changes, Stays, Cluster, Here =>
        |cx, _| migration::replace_token(cx, &secret), "";
    /// Records that a host has switched from Consul to quorate during a live migration.
    MoveHost { node: String as item } -> bool, Agents =
    PUT "/v1/quorate/migration/host/{node}" Token, Changes, Stays, Cluster, Here =>
        |cx, _| migration::host(cx, &node, true), "";
    /// Records that a host goes back to Consul.
    MoveHostBack { node: String as item } -> bool, Agents =
    DELETE "/v1/quorate/migration/host/{node}" Token, Deletes, Stays, Cluster, Here =>
        |cx, _| migration::host(cx, &node, false), "";
    /// Reads the phase of the migration.
    ReadMigration { node: String as item } -> Progress, Agents =
    GET "/v1/quorate/migration/progress/{node}" Public, Shows, Stays, Cluster, Here =>
        |cx, _| migration::progress(cx, &node), "";
    /// Reads the topics, such as `gateways`, in which the migration from Consul would lose data.
    ReadLosses { node: String as item } -> Vec<String>, Agents =
    GET "/v1/quorate/migration/losses/{node}" Public, Shows, Stays, Cluster, Here =>
        |cx, _| migration::losses(cx), "";
    /// Records that the clients on a migrated host reach Consul again instead of quorate.
    ReportLostRedirect { node: String as item } -> bool, Hosts =
    PUT "/v1/quorate/migration/lost/{node}" Public, Changes, Stays, Cluster, Here =>
        |cx, _| migration::lose_host(cx, &node), "";
    /// Restarts a live migration's final import, whose snapshot may lack a recent write to Consul.
    DelayHandover { node: String as item } -> bool, Hosts =
    PUT "/v1/quorate/migration/delay" Public, Changes, Stays, Cluster, Here =>
        |cx, _| migration::delay(cx), "";
    /// Has the leader copy Consul's records again, and returns the sequence number of that copy.
    RequestCopy { node: String as item } -> u64, Hosts =
    PUT "/v1/quorate/migration/copy" Public, Changes, Stays, Cluster, Here =>
        |cx, _| migration::want_copy(cx, false), "";
    /// Like `RequestCopy`, and also checks again what the migration would lose.
    RecheckLosses { node: String as item } -> u64, Hosts =
    PUT "/v1/quorate/migration/recheck" Public, Changes, Stays, Cluster, Here =>
        |cx, _| migration::want_copy(cx, true), "";
    /// Records which services an agent has seen connect to each other.
    ReportPairs { pairs: Vec<Sighting> as json } -> bool, Vetted =
    PUT "/v1/quorate/pairs" Token, Changes, Stays, Replicated, Here =>
        |cx, _| pair::add(cx, &pairs), "";
    /// Records accesses that only the default policy has allowed, for `acl suggest`.
    ReportNeeds { seen: Vec<(String, Need)> as json } -> bool, Hosts =
    PUT "/v1/acl/seen" Token, Changes, Stays, Acls, Here => |cx, _| suggest::add(cx, seen), "";

    @http
    GET "/v1/query" Token, ShowsTokens, Repeatable, Queries, Here => |cx, _| query::list(cx),
        "all prepared queries";
    POST "/v1/query" Token, Changes, Copied, Queries, Here => |cx, r| query::write(cx, r, ""),
        "store a prepared query";
    GET "/v1/query/{id}" Token, ShowsTokens, Repeatable, Queries, Here =>
        |cx, r| query::read(cx, &r.item), "one prepared query";
    PUT "/v1/query/{id}" Token, Changes, Copied, Queries, Here =>
        |cx, r| query::write(cx, r, &r.item), "change a prepared query";
    DELETE "/v1/query/{id}" Token, Deletes, Copied, Queries, Here =>
        |cx, r| query::remove(cx, &r.item), "delete a prepared query";
    GET "/v1/query/{id}/explain" Token, ShowsTokens, Repeatable, Queries, Here =>
        |cx, r| query::explain(cx, &r.item),
        "what a prepared query asks for, with the texts of its template filled in";
    GET "/v1/config/{*kind}" Token, Shows, Repeatable, Rules, Here =>
        |cx, r| config::read(cx, &r.item),
        "the config entries of a kind, or the one with a kind and a name";
    DELETE "/v1/config/{*kind}" Token, Deletes, Copied, Rules, Primary => config::remove,
        "delete a config entry; `?cas=`";
    // This read needs `operator = "write"` as in Consul, which shows the CA's private key here.
    GET "/v1/connect/ca/configuration" Operator(Write), ShowsTokens, Stays, Replicated, Here =>
        ca::read, "how certificates for services are signed";
    PUT "/v1/connect/ca/configuration" Operator(Write), Changes, Copied, Replicated, Here =>
        ca::write, "change it";
    POST "/v1/connect/intentions" Token, Changes, Copied, Rules, Primary => intention::create,
        "say whether a service may connect to another one";
    PUT "/v1/connect/intentions/{id}" Token, Changes, Copied, Rules, Primary => intention::change,
        "change such a rule";
    DELETE "/v1/connect/intentions/{id}" Token, Deletes, Copied, Rules, Primary =>
        |cx, r| intention::remove(cx, &r.item), "delete it";
    PUT "/v1/connect/intentions/exact" Token, Changes, Copied, Rules, Primary =>
        intention::write_exact, "create or change the rule for `?source=` and `?destination=`";
    DELETE "/v1/connect/intentions/exact" Token, Deletes, Copied, Rules, Primary =>
        intention::remove_exact, "delete it";
    PUT "/v1/operator/autopilot/configuration" Operator(Write), Changes, Stays, Servers, Here =>
        |cx, r| autopilot::write(cx.state, r), "change it; `?cas=`";
    GET "/v1/acl/tokens" Acl(Read), ShowsTokens, Repeatable, Acls, Both => token::list,
        "all tokens; `?policy=`, `?role=`, `?authmethod=`, `?servicename=`";
    GET "/v1/acl/token/{*accessor}" Acl(Read), ShowsTokens, Repeatable, Acls, Both =>
        |cx, r| token::read(cx, r, &r.item), "one token; `?expanded` adds its policies and roles";
    PUT "/v1/acl/token" Acl(Write), Changes, Copied, Acls,
        PrimaryUnless(token::is_for_here) => token::create, "create a token";
    PUT "/v1/acl/token/{*accessor}" Acl(Write), Updates, Copied, Acls,
        PrimaryUnless(primary::names_local_token) => token::change,
        "change a token; with `/clone` at the end, create another one like it";
    DELETE "/v1/acl/token/{*accessor}" Acl(Write), Deletes, Copied, Acls,
        PrimaryUnless(primary::names_local_token) => |cx, r| token::remove(cx, &r.item),
        "delete a token";
    GET "/v1/acl/policies" Acl(Read), ShowsTokens, Repeatable, Acls, Both =>
        |cx, _| policy::list(cx), "all policies";
    GET "/v1/acl/policy/name/{*name}" Acl(Read), ShowsTokens, Repeatable, Acls, Both =>
        |cx, r| policy::read_by_name(cx, &r.item), "the policy with a name";
    GET "/v1/acl/policy/{*id}" Acl(Read), ShowsTokens, Repeatable, Acls, Both =>
        |cx, r| policy::read(cx, &r.item), "one policy";
    PUT "/v1/acl/policy" Acl(Write), Changes, Copied, Acls, Primary =>
        |cx, r| policy::write(cx, r, true), "create a policy";
    PUT "/v1/acl/policy/{*id}" Acl(Write), Updates, Copied, Acls,
        PrimaryUnless(primary::names_host_policy) => |cx, r| policy::write(cx, r, false),
        "change a policy";
    DELETE "/v1/acl/policy/{*id}" Acl(Write), Deletes, Copied, Acls,
        PrimaryUnless(primary::names_host_policy) => |cx, r| policy::delete(cx, &r.item),
        "delete a policy";
    GET "/v1/acl/templated-policies" Acl(Read), ShowsTokens, Repeatable, Acls, Here =>
        |_, _| template::list(), "all templated policies";
    GET "/v1/acl/templated-policy/name/{*name}" Acl(Read), ShowsTokens, Repeatable, Acls, Here =>
        |_, r| template::read(&r.item), "one templated policy";
    POST "/v1/acl/templated-policy/preview/{*name}" Acl(Read), Changes, Copied, Acls, Here =>
        |_, r| template::preview(r), "its rules for a variable: `{\"Name\": ...}`";
    GET "/v1/acl/roles" Acl(Read), ShowsTokens, Repeatable, Acls, Both => role::list,
        "all roles; `?policy=`";
    GET "/v1/acl/role/name/{*name}" Acl(Read), ShowsTokens, Repeatable, Acls, Both =>
        |cx, r| role::read_by_name(cx, &r.item), "the role with a name";
    GET "/v1/acl/role/{*id}" Acl(Read), ShowsTokens, Repeatable, Acls, Both =>
        |cx, r| role::read(cx, &r.item), "one role";
    PUT "/v1/acl/role" Acl(Write), Changes, Copied, Acls, Primary => role::write, "create a role";
    PUT "/v1/acl/role/{*id}" Acl(Write), Updates, Copied, Acls, Primary => role::write,
        "change a role";
    DELETE "/v1/acl/role/{*id}" Acl(Write), Deletes, Copied, Acls, Primary =>
        |cx, r| names::remove(cx, "role", &r.item), "delete a role";
    GET "/v1/acl/suggestions" Acl(Read), ShowsTokens, Repeatable, Acls, Here =>
        |cx, _| suggest::list(cx), "policies that allow what programs do without a rule";
    GET "/v1/acl/auth-methods" Acl(Read), ShowsTokens, Repeatable, Acls, Here =>
        |cx, _| method::list(cx), "all auth methods";
    GET "/v1/acl/auth-method/{*name}" Acl(Read), ShowsTokens, Repeatable, Acls, Here =>
        |cx, r| method::read(cx, &r.item), "one auth method";
    PUT "/v1/acl/auth-method" Acl(Write), Changes, Copied, Acls, Here => method::write,
        "let programs log in with the tokens of another system";
    PUT "/v1/acl/auth-method/{*name}" Acl(Write), Changes, Copied, Acls, Here => method::write,
        "change an auth method";
    DELETE "/v1/acl/auth-method/{*name}" Acl(Write), Deletes, Copied, Acls, Here =>
        |cx, r| method::remove(cx, &r.item),
        "delete an auth method, with its binding rules and tokens";
    GET "/v1/acl/binding-rules" Acl(Read), ShowsTokens, Repeatable, Acls, Here => binding::list,
        "all binding rules; `?authmethod=`";
    GET "/v1/acl/binding-rule/{*id}" Acl(Read), ShowsTokens, Repeatable, Acls, Here =>
        |cx, r| binding::read(cx, &r.item), "one binding rule";
    PUT "/v1/acl/binding-rule" Acl(Write), Changes, Copied, Acls, Here => binding::write,
        "say what those may do who log in with a method";
    PUT "/v1/acl/binding-rule/{*id}" Acl(Write), Changes, Copied, Acls, Here => binding::write,
        "change a binding rule";
    DELETE "/v1/acl/binding-rule/{*id}" Acl(Write), Deletes, Copied, Acls, Here =>
        |_, r| done(vec![delete(key("binding", &r.item))]), "delete a binding rule";
    POST "/v1/acl/login" Public, Changes, Copied, Acls, Here => login::login,
        "get a token for one of another system: `{\"AuthMethod\": ..., \"BearerToken\": ...}`";
    POST "/v1/acl/logout" Token, Deletes, Copied, Acls, PrimaryUnless(primary::has_local_token) =>
        |cx, _| login::logout(cx), "delete the token of the request";
    GET "/v1/acl/oidc/methods" Public, Shows, Stays, Acls, Here => |cx, _| oidc::methods(cx),
        "the auth methods with which people can log in";
    POST "/v1/acl/oidc/auth-url" Public, Changes, Copied, Acls, Here => oidc::step,
        "begin an OIDC login, and get the address for the browser";
    POST "/v1/acl/oidc/callback" Public, Changes, Copied, Acls, Here => oidc::step,
        "get a token for the code that the browser has brought back";
    POST "/v1/acl/oidc/device-code" Public, Changes, Copied, Acls, Here => oidc::step,
        "begin an OIDC login, and get a code to enter on another device";
    POST "/v1/acl/oidc/device-token" Public, Changes, Copied, Acls, Here => oidc::step,
        "get a token once that code is confirmed";
    POST "/v1/acl/rules/translate" Acl(Read), Changes, Copied, Acls, Here =>
        |_, r| legacy_acl::translated(&String::from_utf8_lossy(&r.body)),
        "rewrite rules of Consul before version 1.4";
    GET "/v1/acl/rules/translate/{*accessor}" Acl(Read), ShowsTokens, Repeatable, Acls, Both =>
        |cx, r| legacy_acl::translated_token(cx, &r.item), "the same for a token";
    PUT "/v1/acl/create" Acl(Write), Changes, Copied, Acls, Primary =>
        |cx, r| legacy_acl::write(cx, r, true), "create a token like those before version 1.4";
    PUT "/v1/acl/update" Acl(Write), Updates, Copied, Acls, Primary =>
        |cx, r| legacy_acl::write(cx, r, false), "change one";
    PUT "/v1/acl/clone/{*ACL}" Acl(Write), Changes, Copied, Acls, Primary => legacy_acl::copy,
        "create another one like it";
    PUT "/v1/acl/destroy/{*ACL}" Acl(Write), Deletes, Copied, Acls, Primary =>
        |cx, r| legacy_acl::remove(cx, &r.item), "delete a token by its secret";
    GET "/v1/acl/info/{*ACL}" Token, ShowsTokens, Repeatable, Acls, Both =>
        |cx, r| legacy_acl::read(cx, &r.item), "such a token, by its secret";
    GET "/v1/acl/list" Acl(Write), ShowsSecret, Repeatable, Acls, Both =>
        |cx, _| legacy_acl::list(cx), "all such tokens, with their secrets";
    GET "/v1/quorate/journal/settings" Operator(Read), Shows, Stays, Cluster, Here =>
        |cx, _| journal::settings::read(cx), "what the journal of changes keeps";
    PUT "/v1/quorate/journal/settings" Acl(Write), Changes, Stays, Cluster, Here =>
        journal::settings::write, "change `KeepValues`, `ExcludedPrefixes` or `KVBytes`";
    DELETE "/v1/quorate/journal/values" Operator(Write), Changes, Stays, Cluster, Here =>
        journal::settings::purge, "purge old values; `?key=`, `?prefix=` or `?id=`";
    PUT "/v1/quorate/host-limit/{node}" Acl(Write), Updates, Stays, Cluster, Here =>
        hosts::limit::write, "narrow the policy of an enrolled client to `Services`";
    GET "/v1/quorate/invitations" Acl(Read), Shows, Stays, Cluster, Here =>
        |cx, _| invitation::list(cx), "all invitations";
    DELETE "/v1/quorate/invitation/{id}" Acl(Write), Deletes, Stays, Cluster, Here =>
        |cx, r| invitation::revoke(cx, &r.item), "revoke an invitation";
    DELETE "/v1/quorate/datacenter/{name}" Acl(Write), Deletes, Stays, Cluster, Here =>
        |cx, r| federation::remove(cx, &r.item), "remove a datacenter from the federation";
    GET "/v1/quorate/adoption" Operator(Read), Shows, Stays, Cluster, Here =>
        |cx, _| adoption::show(cx), "the progress of the adoption, or `null`";
    PUT "/v1/quorate/adoption/begin/{ca}" Acl(Write), Changes, Stays, Cluster, Here =>
        |cx, r| adoption::begin(cx, &r.item), "begin it with the CA that has this fingerprint";
    PUT "/v1/quorate/adoption/abort" Acl(Write), Changes, Stays, Cluster, Here =>
        |cx, _| adoption::abort(cx), "forget it, unless all servers have joined";
    PUT "/v1/quorate/adoption/finish" Acl(Write), Changes, Stays, Cluster, Here =>
        |cx, _| adoption::finish(cx, federation::obstacle_to_closing(cx)),
        "end it without the hosts that have not joined";
    GET "/v1/quorate/rekeying/preview" Acl(Write), Shows, Stays, Cluster, Here =>
        |cx, _| {
            let exposure = rekeying::preview(cx, federation::obstacle_to_rekeying(cx));
            answer(&serde_json::json!(exposure))
        }, "what a rekeying would delete, and leave";
    PUT "/v1/quorate/rekeying/begin/{ca}" Acl(Write), Changes, Stays, Cluster, Here =>
        |cx, r| adoption::begin_rekeying(cx, &r.item, federation::obstacle_to_rekeying(cx)),
        "begin one, like an adoption";
    GET "/v1/quorate/rekeying/exposed" Acl(Read), Shows, Stays, Cluster, Here =>
        |cx, _| answer(&serde_json::json!(rekeying::leftovers(cx))),
        "what the last one has left, or `null`";
    PUT "/v1/quorate/default-policy/{policy}" Acl(Write), Updates, Stays, Acls, Here =>
        adoption::set_default, "let an adopted cluster `allow` or `deny` by default";
    GET "/v1/quorate/migration" Acl(Write), Shows, Stays, Cluster, Here =>
        |cx, _| migration::status(cx), "the state of a live migration from Consul";
    PUT "/v1/quorate/migration/start" Acl(Write), Changes, Start, Cluster, Here =>
        |cx, _| migration::start(cx), "start it";
    PUT "/v1/quorate/migration/abort" Acl(Write), Changes, Stays, Cluster, Here =>
        migration::abort::plan, "end it without a handover; `?force=true`";
    PUT "/v1/quorate/migration/finish" Acl(Write), Changes, Stays, Cluster, Here =>
        migration::finish, "begin the handover; `?timeout=`, `?accept=`, `?force=true`";
}

impl Manage {
    /// The route of this request. `None` if it is from a newer version and unknown here.
    fn route(&self) -> Option<&'static Route> {
        ROUTES.iter().find(|route| route.is_for(self))
    }

    /// Whether the request reads or writes records of the kind `subject`, such as ACLs.
    #[doc(hidden)]
    pub fn is_about(&self, subject: Subject) -> bool {
        self.route().is_some_and(|route| route.subject == subject)
    }

    /// Whether the leader's agent must check this request if a client has sent it.
    pub(crate) fn needs_vetting(&self) -> bool {
        self.route().is_some_and(|route| route.senders == Senders::Vetted)
    }

    /// Whether the route needs an `acl` or `operator` rule. Those on which a host acts for itself
    /// do not, whichever agent sends the request.
    pub(crate) fn is_privileged(&self) -> bool {
        self.route().is_some_and(|route| matches!(route.right, Acl(_) | Operator(_)))
    }

    /// Whether the request needs no token.
    pub(crate) fn is_public(&self) -> bool {
        self.route().is_some_and(|route| route.right == Public)
    }

    /// Whether the request reads tokens, policies or roles.
    #[doc(hidden)]
    pub fn reads_global_acls(&self) -> bool {
        self.route().is_some_and(|route| matches!(route.owner, Both))
    }

    /// Whether the request changes intentions or config entries.
    pub fn changes_rules(&self) -> bool {
        !self.is_read() && self.is_about(Subject::Rules)
    }
}

impl SignLeaf {
    /// The tag that identifies the requesting host, if `request` is a `SignLeaf` and has one.
    pub fn host_of(request: &Manage) -> Option<u64> {
        if !Self::ROUTE.is_for(request) {
            return None;
        }
        request.parameter("host")?.parse().ok()
    }
}

impl EnrollHost {
    /// If `request` is an enrollment, the ID of the invitation that its `ops` redeem.
    pub(crate) fn invitation<'a>(request: &Manage, ops: &'a [crate::state::Op]) -> Option<&'a str> {
        if Self::ROUTE.is_for(request) { invitation::redeemed_by(ops) } else { None }
    }

    /// If `request` is an enrollment that has replaced an earlier host, the name of that host. The
    /// leader signals a replacement by answering `false`. Version 0.5.0 always answers `true`.
    pub fn replaced(request: &Manage, answer: &Managed) -> Option<String> {
        if !Self::ROUTE.is_for(request) || answer.clone().decode::<Self>() != Ok(false) {
            return None;
        }
        let (host, _): (HostRequest, Option<bool>) = serde_json::from_slice(&request.body).ok()?;
        Some(host.node)
    }
}

impl CreateInvitation {
    /// The operation that creates an invitation. Only the hash of `secret` is sent.
    pub fn new(secret: &str, terms: InvitationTerms) -> Self {
        Self { hash: records::hash(secret), terms }
    }
}

impl InvitationTerms {
    /// The request that creates the invitation with this secret.
    #[deprecated = "the agent sends a typed operation"]
    pub fn request(&self, secret: &str) -> Manage {
        CreateInvitation::new(secret, self.clone()).encode([0; 32])
    }
}

impl HostRequest {
    /// The enrollment request for the leader. `is_alive` says whether a gossip member with the
    /// host's name is alive, and is `None` without such a member.
    #[deprecated = "the agent sends a typed operation"]
    pub fn for_leader(&self, is_alive: Option<bool>, random: [u8; 32]) -> Manage {
        EnrollHost {
            host: (self.clone(), is_alive),
            former: None,
            obstacle: None,
            member: None,
            rival: None,
            renamed: None,
            elsewhere: None,
        }
        .encode(random)
    }
}

/// Runs the handler of a request's route, and returns what the leader has to write or answer. An
/// error becomes the answer.
pub(crate) fn plan(cx: &PlanContext<'_>, request: &Manage) -> Plan {
    let route = request.route().ok_or_else(|| unknown(request));
    route.and_then(|route| route.plan(cx, request)).unwrap_or_else(Plan::Answer)
}

/// Plans a leadership transfer to the voter with the node ID `id`, or to any voter.
fn transfer(cx: &PlanContext<'_>, id: Option<String>) -> Planned {
    let Some(id) = id else { return Ok(Plan::HandOver(None)) };
    let wanted = id.parse::<NodeId>().ok();
    let server = cx.state.servers().iter().find(|(_, s)| Some(s.node) == wanted);
    match server {
        Some((_, server)) if server.is_voter => Ok(Plan::HandOver(wanted)),
        Some(_) => Err(Managed::failed(format!("the server {id} does not vote yet"))),
        None => Err(Managed::failed(format!(
            "no server has the ID {id:?}; see 'operator raft list-peers'"
        ))),
    }
}

/// The response to a leadership transfer ([`Plan::HandOver`]). `is_begun` says whether a successor
/// was found.
pub(crate) fn handed_over(is_begun: bool) -> Managed {
    match is_begun {
        true => Managed::json(&json!({ "Success": true })),
        false => Managed::failed(
            "no other server can lead now; see 'operator raft list-peers' and 'members'",
        ),
    }
}

/// The answer to a request from a newer version, whose route this leader does not know.
fn unknown(request: &Manage) -> Managed {
    let Manage { method, path, .. } = request;
    Managed { status: 501, body: format!("the leader does not know {method} {path}; upgrade it") }
}

/// Builds the response to a management request once its write is applied, as `then` says.
pub(crate) fn finish(cx: &PlanContext<'_>, then: &Then) -> Managed {
    let key = match then {
        Then::Answer(managed) => return managed.clone(),
        Then::Show(key) | Then::ShowOwn(key) | Then::ShowFirst(key) => key,
    };
    // Another write may have deleted the record right after it was written.
    let Some(entry) = cx.state.own().get(key) else { return Managed::not_found() };
    match key.split('/').nth(1) {
        Some("token") => Managed::json(&token::show(cx, entry, then)),
        Some("role") => Managed::json(&role::json(cx, entry)),
        Some("method") => Managed::json(&method::json(entry, true)),
        Some("binding") => Managed::json(&binding::json(entry)),
        _ => Managed::json(&policy::json(entry, true)),
    }
}
