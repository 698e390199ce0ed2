//! What tokens with random policies may do, compared with docs/reference/acl-rules.md.

use std::{fmt::Debug, sync::Arc};

use serde_json::{Value, json};
use store::{
    access::{Access, AclReplica, Denied, Kind, Rules, Seen, Switch, Who, Whole},
    authority::Account,
    manage::ops::{PutAcmeAccount, ReportNeeds},
};

use super::{
    access::update,
    cluster::Cluster,
    setup::{ALLOW, ANONYMOUS, closed, control, healthy, text},
};
use crate::{
    drill::{Checked, choose},
    keyed::Draws,
};

/// The resource names in generated rules. Testing each name, and each name followed by `~`,
/// exercises every exact rule and every prefix rule.
const NAMES: [&str; 6] = ["", "a", "ab", "abc", "aB", "b"];
const KINDS: [Kind; 4] = [Kind::Key, Kind::Service, Kind::Node, Kind::Intention];
const WHOLES: [Whole; 3] = [Whole::Acl, Whole::Keyring, Whole::Operator];
/// The access levels to draw from. `List` comes last, because only key rules allow it.
const LEVELS: [Access; 5] =
    [Access::Read, Access::Write, Access::Write, Access::Deny, Access::List];

/// The keyword for an enum variant in ACL rules: the variant's name in lower case.
fn word(value: impl Debug) -> String {
    format!("{value:?}").to_lowercase()
}

fn spelling(kind: Kind, name: &str) -> String {
    if kind == Kind::Key { name.into() } else { name.to_lowercase() }
}

fn head(kind: Kind, is_prefix: bool, name: &str) -> String {
    format!("{}{} {name:?}", word(kind), if is_prefix { "_prefix" } else { "" })
}

#[derive(Debug)]
struct Rule {
    kind: Kind,
    is_prefix: bool,
    name: String,
    access: Access,
}

/// All rules of a token.
#[derive(Debug, Default)]
struct Model {
    switch: Switch,
    items: Vec<Rule>,
    wholes: Vec<(String, Access)>,
}

impl Model {
    /// Adds a random policy, and returns its text.
    fn add_policy(&mut self, draws: &mut Draws) -> String {
        let mut lines = Vec::new();
        let places = NAMES.into_iter().flat_map(|name| [(false, name), (true, name)]);
        for (is_prefix, name) in places {
            for kind in [Kind::Key, Kind::Service, Kind::Node] {
                if !draws.percent(if kind == Kind::Key { 15 } else { 6 }) {
                    continue;
                }
                let access = choose(draws, &LEVELS[..4 + usize::from(kind == Kind::Key)]);
                let mut fields = format!("policy = {:?}", word(access));
                let rule =
                    |kind, access| Rule { kind, is_prefix, name: spelling(kind, name), access };
                self.items.push(rule(kind, access));
                if kind == Kind::Service {
                    let own =
                        if draws.percent(50) { Some(choose(draws, &LEVELS[..4])) } else { None };
                    fields.extend(own.map(|own| format!(" intentions = {:?}", word(own))));
                    let usual = if access == Access::Deny { access } else { Access::Read };
                    self.items.push(rule(Kind::Intention, own.unwrap_or(usual)));
                }
                lines.push(format!("{} {{ {fields} }}", head(kind, is_prefix, name)));
            }
        }
        for name in ["acl", "keyring", "operator", "mesh"] {
            if draws.percent(30) {
                let access = choose(draws, &LEVELS[..4]);
                lines.push(format!("{name} = {:?}", word(access)));
                self.wholes.push((name.into(), access));
            }
        }
        lines.join("\n")
    }

    /// The access level that takes precedence among the rules for exactly this name or prefix.
    fn rule(&self, kind: Kind, is_prefix: bool, name: &str) -> Option<Access> {
        let is_it = |r: &&Rule| (r.kind, r.is_prefix, &*r.name) == (kind, is_prefix, name);
        self.items.iter().filter(is_it).map(|rule| rule.access).max()
    }

    fn whole(&self, name: &str) -> Option<Access> {
        self.wholes.iter().filter(|(own, _)| own == name).map(|(_, access)| *access).max()
    }

    fn may(&self, kind: Kind, name: &str, access: Access) -> bool {
        let name = spelling(kind, name);
        let prefixes = (0..=name.len()).rev().map(|end| self.rule(kind, true, &name[..end]));
        let rule = std::iter::once(self.rule(kind, false, &name)).chain(prefixes).flatten().next();
        rule.map_or(!self.switch.denies, |rule| rule != Access::Deny && rule >= access)
    }

    /// Whether the model allows `access`, for each test name that begins with `start`.
    fn below(&self, kind: Kind, start: &str, access: Access) -> Vec<bool> {
        let start = spelling(kind, start);
        let names = NAMES.into_iter().filter(|name| spelling(kind, name).starts_with(&start));
        let names = names.flat_map(|name| [name.to_owned(), format!("{name}~")]);
        names.map(|name| self.may(kind, &name, access)).collect()
    }
}

/// Checks that a "permission denied" error names exactly the ACL `rules` that the token lacks, and
/// says whether one of them has to replace a `deny` rule.
fn names_rules(result: Result<(), Denied>, rules: &[String], has_deny: bool) -> Checked {
    let Err(refusal) = result.map_err(|e| e.to_string()) else {
        ensure!(rules.is_empty(), "it is allowed without {rules:?}");
        return Ok(());
    };
    let is_named = !rules.is_empty() && rules.iter().all(|rule| refusal.contains(rule));
    ensure!(is_named && refusal.matches(" = ").count() == rules.len(), "{refusal}: {rules:?}");
    ensure_eq!(refusal.contains("in place of its deny rule"), has_deny, "{refusal}");
    Ok(())
}

fn check_items(model: &Model, who: &Who, name: &str) -> Checked {
    for kind in KINDS {
        for access in [Access::Read, Access::Write] {
            let is_due = model.may(kind, name, access);
            ensure_eq!(who.may(kind, name, access), is_due, "{access:?} of {kind:?} {name:?}");
            let some = model.below(kind, name, access).contains(&true);
            ensure_eq!(who.may_some(kind, name, access), some, "some {kind:?} below {name:?}");
            if kind != Kind::Intention {
                let rule = format!("{} {{ policy = {:?} }}", head(kind, false, name), word(access));
                let rules = if is_due { Vec::new() } else { vec![rule] };
                let has_deny = model.rule(kind, false, &spelling(kind, name)) == Some(Access::Deny);
                names_rules(who.check(kind, name, access), &rules, has_deny)?;
            }
        }
    }
    let lists = !model.switch.lists_need_rule || model.may(Kind::Key, name, Access::List);
    ensure_eq!(who.may_list(name), lists, "the list of {name:?}");
    Ok(())
}

/// Checks write access to the KV tree at `start`. A refusal may reveal rules for keys inside the
/// tree only to a token that may write the rest of the tree.
fn check_tree(model: &Model, who: &Who, start: &str) -> Checked {
    let is_due = !model.below(Kind::Key, start, Access::Write).contains(&false);
    ensure_eq!(who.may_change_tree(start), is_due, "the tree {start:?}");
    let rule = |&(is_prefix, name): &(bool, &str)| model.rule(Kind::Key, is_prefix, name);
    let mut lacking = vec![(true, start)];
    if model.may(Kind::Key, &format!("{start}~"), Access::Write) {
        let names = NAMES.into_iter().filter(|name| name.starts_with(start));
        let places = names.flat_map(|name| [(false, name), (true, name)]);
        lacking = places.filter(|at| rule(at).is_some_and(|rule| rule != Access::Write)).collect();
    }
    let has_deny = lacking.iter().any(|at| rule(at) == Some(Access::Deny));
    let heads = lacking.iter().map(|(is_prefix, name)| head(Kind::Key, *is_prefix, name));
    // The error message lists at most five missing rules, so a longer list cannot be compared.
    if lacking.len() > 5 {
        return Ok(());
    }
    names_rules(who.check_tree(start), &Vec::from_iter(heads), has_deny)
}

fn check_wholes(model: &Model, who: &Who) -> Checked {
    for access in [Access::Read, Access::Write] {
        for whole in WHOLES {
            let rule = model.whole(&word(whole));
            let usual = !model.switch.denies;
            let is_due = rule.map_or(usual && whole != Whole::Acl, |rule| rule.allows(access));
            let rules = (!is_due).then(|| format!("{} = {:?}", word(whole), word(access)));
            let has_deny = rule == Some(Access::Deny);
            names_rules(who.check_whole(whole, access), &Vec::from_iter(rules), has_deny)?;
        }
    }
    let all = !model.below(Kind::Intention, "", Access::Write).contains(&false);
    let some = model.below(Kind::Intention, "", Access::Read).contains(&true);
    let got = [Access::Write, Access::Read].map(|access| who.may(Kind::Intention, "*", access));
    ensure_eq!(got, [all, some], "intentions for all services");
    Ok(())
}

/// Checks the permissions that only the leader enforces: for `proxy-defaults` and ACME accounts.
fn check_leader(c: &mut Cluster, model: &Model, token: &Value) -> Checked {
    let mesh = model.whole("mesh");
    let operator = model.whole("operator");
    let usual = mesh.or(operator).is_none() && !model.switch.denies;
    let is_due = usual || mesh.or(operator) == Some(Access::Write);
    let entry = json!({"Kind": "proxy-defaults", "Name": "global"});
    let status = c.status(&text(token, "SecretID"), "PUT /v1/config", &entry)?;
    ensure_eq!(status, if is_due { 200 } else { 403 }, "proxy-defaults");
    // The public key in RFC 7515, appendix A.3.
    let key = json!({
        "kty": "EC", "crv": "P-256", "x": "f83OJ3D2xF1Bg8vub9tLe1gHMzV76e8Tus9uPHvRVEU",
        "y": "x_FEzRu9m36HLN_tue659LNpXW6pCyStikYjKIWI5a0",
    });
    let account = Account { key, accessor: text(token, "AccessorID"), created: 0 };
    let result = c.run("", PutAcmeAccount { id: "account".into(), account, signer: None })?;
    let writes = |kind| model.below(kind, "", Access::Write).contains(&true);
    let is_due = !model.switch.denies || writes(Kind::Service) || writes(Kind::Node);
    ensure_eq!(result.is_ok(), is_due, "an ACME account gets {result:?}");
    Ok(())
}

/// Updates an agent's ACL `replica`, and looks up the token with `secret` in it.
fn resolve(c: &mut Cluster, replica: &mut AclReplica, secret: &str) -> Checked<Who> {
    update(c, replica)?;
    replica.book.who(secret, 0).ok_or_else(|| "an agent lacks a token".into())
}

/// Checks that a token with a random policy and role gets the permissions that `Model` computes
/// independently, and that each denial names the missing rules.
pub(super) fn decide(draws: &mut Draws) -> Checked {
    let denies = draws.percent(60);
    let lists_need_rule = draws.percent(50);
    let switch = Switch { is_on: true, denies, lists_need_rule };
    let c = &mut healthy(draws, 1, control(Some(switch)))?;
    let mut replica = AclReplica::default();
    for round in 0..3 {
        let mut model = Model { switch, ..Model::default() };
        let [own, shared] = ["own", "shared"].map(|name| format!("{name}-{round}"));
        for name in [&own, &shared] {
            c.manage(
                "PUT /v1/acl/policy",
                &json!({"Name": name, "Rules": model.add_policy(draws)}),
            )?;
        }
        c.manage("PUT /v1/acl/role", &json!({"Name": shared, "Policies": [{"Name": shared}]}))?;
        let token = json!({"Policies": [{"Name": own}], "Roles": [{"Name": shared}]});
        let token = c.manage("PUT /v1/acl/token", &token)?;
        ensure_eq!(token["Roles"][0]["Name"], shared, "the name of its role");
        let who = resolve(c, &mut replica, &text(&token, "SecretID"))?;
        let check = |name| check_items(&model, &who, name).and(check_tree(&model, &who, name));
        let checked = NAMES.into_iter().try_for_each(check).and(check_wholes(&model, &who));
        checked.and(check_leader(c, &model, &token)).map_err(|why| format!("{why}, {model:?}"))?;
    }
    for (rule, lists) in [("key \"a\" { policy = \"all\" }", true), ("keyring = \"list\"", false)] {
        let error = Rules::parse(rule).err().ok_or("a wrong rule is accepted")?;
        ensure_eq!(error.what.contains("\"list\""), lists, "the advice for {rule}");
    }
    Ok(())
}

/// Checks that built-in policies and legacy tokens grant what their descriptions say.
pub(super) fn grant(draws: &mut Draws) -> Checked {
    let c = &mut closed(draws, 1)?;
    let mut replica = AclReplica::default();
    let metrics = json!([{"TemplateName": "builtin/metrics"}]);
    let read_only = json!([{"Name": "builtin/global-read-only"}]);
    let anonymous = format!("PUT /v1/acl/token/{{}} {ANONYMOUS}");
    let create = "PUT /v1/acl/token";
    for (line, body, due) in [
        (create, json!({"Local": true}), [false; 3]),
        (create, json!({"Policies": read_only}), [true, false, false]),
        (create, json!({"TemplatedPolicies": metrics}), [false, false, true]),
        (
            create,
            json!({"TemplatedPolicies": metrics, "Policies": read_only}),
            [true, false, false],
        ),
        (&anonymous, json!({"TemplatedPolicies": metrics}), [false; 3]),
        (
            "PUT /v1/acl/create",
            json!({"Rules": "key \"a\" { policy = \"write\" }"}),
            [true, true, false],
        ),
    ] {
        let token = c.manage(line, &body)?;
        let secret = text(&token, "SecretID") + &text(&token, "ID");
        let who = resolve(c, &mut replica, &secret)?;
        let [reads, writes] = [Access::Read, Access::Write].map(|a| who.may(Kind::Key, "ab", a));
        ensure_eq!([reads, writes, who.may_scrape()], due, "the rights of {body}");
        ensure!(!who.is_host(), "{body} counts as a host");
        // An agent's copy of the ACLs has a token's hash only if the secret is random, because
        // other secrets could be guessed from their hash.
        let is_random = who.accessor() != ANONYMOUS;
        ensure_eq!(replica.book.hash_of(who.accessor()).is_some(), is_random, "a hash for {body}");
        let is_local = is_random.then(|| body["Local"] == true);
        ensure_eq!(replica.book.is_local(&secret), is_local, "whether {body} is local");
    }
    ensure!(Who::unrestricted().may_some(Kind::Key, "", Access::Write), "without ACLs");
    Ok(())
}

/// Checks that `acl suggest` proposes a rule for each request that only the default policy allows,
/// until the token has such a rule.
pub(super) fn suggest(draws: &mut Draws) -> Checked {
    type Action = fn(&Who) -> bool;
    let c = &mut healthy(draws, 1, control(Some(ALLOW)))?;
    let mut replica = AclReplica::default();
    let seen = Arc::new(Seen::default());
    replica.book.set_seen(Arc::clone(&seen));
    let write = |head: &str| format!("{head} {{ policy = \"write\" }}");
    let key = write("key \"a\"");
    let tree = write("key_prefix \"a\"");
    let node = write("node \"a\"");
    let actions: [(Action, [&str; 3]); 3] = [
        (
            |who| who.may_whole(Whole::Operator, Access::Write),
            ["keyring = \"write\"", "operator = \"read\"", "operator = \"write\""],
        ),
        (
            |who| who.may(Kind::Key, "a", Access::Write),
            [&node, "key \"a\" { policy = \"read\" }", &key],
        ),
        (|who| who.may_change_tree("a"), [&node, &key, &tree]),
    ];
    for (n, (action, attempts)) in actions.into_iter().enumerate() {
        let name = format!("p{n}");
        let id = text(&c.manage("PUT /v1/acl/policy", &json!({"Name": name}))?, "ID");
        let token = c.manage("PUT /v1/acl/token", &json!({"Policies": [{"ID": id}]}))?;
        ensure!(action(&resolve(c, &mut replica, &text(&token, "SecretID"))?), "it is refused");
        c.operate(ReportNeeds { seen: seen.take() })?;
        for (rules, due) in attempts.into_iter().zip([1, 1, 0]) {
            let line = format!("PUT /v1/acl/policy/{{}} {id}");
            c.manage(&line, &json!({"Name": name, "Rules": rules}))?;
            let all = c.manage("GET /v1/acl/suggestions", &Value::Null)?;
            ensure_eq!(all.as_array().map(Vec::len), Some(due), "suggestions with {rules}");
        }
    }
    Ok(())
}
