//! Well-formed lies that chance would not find, because hashes and signatures must fit.
//!
//! They are signed with the host's key: leaves and records of other members, forbidden services,
//! changed credentials, and keyring orders.

use std::{collections::BTreeMap, sync::Arc};

use quorate_core::{
    BoundedVec, Claim, NodeId, Record, Role, State, Statement,
    catalog::{self, Body, Entry, Grant, RecordKey, RecordKind, Records, Top, shared_owner},
    signed::{Credential, ServiceRules, Signer},
    wire::{ClaimList, Forgotten, Key, KeyOp, Message, Packed, Purpose, Summary, Tops},
};

use super::Liar;
use crate::{program::key, scenario::KeyNo};

/// IDs of forged records: allowed, allowed until a `limit` step, never allowed, and shared.
const IDS: [&str; 5] = ["web", "db", "guarded", "GUARDED", "shared"];
/// Forged records have the kinds up to this number, which leaves room for future ones.
const LAST_KIND: u64 = 16;

impl Liar {
    /// The host's signer. Sometimes its credential is changed to fit `record` and to allow
    /// everything, with the authority's old signature or with one by the host.
    fn false_signer(&mut self, record: &Record) -> Signer {
        let mut signer = self.signer.clone();
        signer.authority_secret = Some(signer.key.clone());
        if self.draws.percent(30) {
            let terms = &mut signer.credential.terms;
            terms.id = record.id;
            terms.name = record.name.clone();
            terms.is_server = self.draws.percent(50);
            terms.serial += self.draws.below(3);
            terms.services = ServiceRules::all();
            if self.draws.percent(50) {
                signer.credential = Credential::issue(&signer.key, terms.clone());
            }
        }
        signer
    }

    /// Any statement about the host or another member, whose record may have one field changed.
    pub(super) fn false_claim(&mut self) -> Option<Claim> {
        let other: Record = self.samples.pick(&mut self.draws)?;
        let mut record: Record = self.samples.pick(&mut self.draws)?;
        if self.draws.percent(70) {
            match self.draws.below(7) {
                0 => record.name = other.name,
                1 => record.addr = other.addr,
                2 => record.role = Role::Server { port: 8300, expect: 1, bootstrap: true },
                3 => record.id = self.samples.generate(&mut self.draws)?,
                4 => record.tags = other.tags,
                5 => record.version = self.samples.generate(&mut self.draws)?,
                _ => {}
            }
            let step = self.draws.below(3);
            record.version.generation = record.version.generation.saturating_add(step);
        }
        let statement = match self.draws.below(4) {
            0 => Statement::Alive,
            1 => Statement::Left { by: record.id, prune: self.draws.percent(50) },
            _ => self.samples.generate(&mut self.draws)?,
        };
        let signer = self.false_signer(&record);
        let claim = Claim { record: Arc::new(record), statement };
        Some(match self.draws.below(4) {
            0 => claim,
            1 => signer.sign_leave(claim),
            _ => signer.sign_claim(&claim),
        })
    }

    fn false_entry(&mut self) -> Option<Entry> {
        let kind = match self.draws.below(5) {
            0 | 1 => RecordKind::SERVICE,
            2 => RecordKind::CHECK,
            3 => RecordKind::LEAD,
            _ => RecordKind(self.draws.between(0, LAST_KIND) as u8),
        };
        let key = RecordKey::new(kind, self.draws.pick(&IDS)?).ok()?;
        let len = if self.draws.percent(5) { Body::MAX / 4 * 3 } else { 8 };
        Some((key, Body::new(vec![0xff; len]).ok()))
    }

    /// A set of records for the host, another member or a shared record, with a correct hash.
    pub(super) fn false_records(&mut self) -> Option<Records> {
        let heard: Records = self.samples.pick(&mut self.draws)?;
        let mut all =
            BTreeMap::from_iter((0..self.draws.below(4)).filter_map(|_| self.false_entry()));
        let owner = match self.draws.below(5) {
            0 | 1 => self.own.id,
            2 => shared_owner(all.keys().next()?),
            _ => heard.owner,
        };
        let signer = self.false_signer(&Record { id: owner, ..self.own.clone() });
        if self.draws.percent(40) {
            // These may include the credential and the grants of another host.
            all.extend(heard.entries.iter().filter(|(_, body)| body.is_some()).cloned());
        }
        if self.draws.percent(10) {
            let host = signer.credential.terms.host;
            all.extend(Grant::issue(&signer.key, host, owner, "guarded", u64::MAX).to_entry());
        }
        if !catalog::is_shared(owner) && self.draws.percent(80) {
            let key = RecordKey::new(RecordKind::CREDENTIAL, "").ok()?;
            all.insert(key, Body::new(signer.credential.encode()).ok());
        }
        // The highest number would end the host's own changes, and with them its lies about itself.
        let is_highest = owner != self.own.id && self.draws.percent(30);
        let number = if is_highest { u64::MAX } else { self.count() << 44 };
        let mut entries = Vec::from_iter(all);
        let top = Top::of(number, &entries);
        match self.draws.below(6) {
            0 => {}
            1 => entries.extend(heard.entries.last().cloned()),
            _ => entries.push(catalog::sign(&signer.key, &signer.authority, owner, top, &entries)),
        }
        let whole = self.draws.percent(85);
        Some(Records { owner, top, whole, more: false, entries: BoundedVec::truncated(entries) })
    }

    /// Messages that the other side expects on a stream with this purpose.
    pub(super) fn lies_for(&mut self, purpose: Purpose) -> Option<Vec<Message>> {
        Some(match purpose {
            Purpose::Catalog => {
                // The answer to the request is material for later lies.
                let wanted: NodeId = self.samples.pick(&mut self.draws)?;
                let mut all = vec![Message::WantRecords(BoundedVec::truncated(vec![(wanted, 0)]))];
                if let Some(records) = self.false_records() {
                    let items = BoundedVec::truncated(vec![(records.owner, records.top)]);
                    all.push(Message::Tops(Tops { bits: [u64::MAX; 4], items, last: true }));
                    all.push(Message::Records(records));
                }
                all
            }
            Purpose::Keys { .. } => {
                let orders: [fn(Key) -> KeyOp; 3] = [KeyOp::Install, KeyOp::Use, KeyOp::Remove];
                let key = key(KeyNo(self.draws.between(1, 3) as u8));
                vec![Message::KeyRequest(self.draws.pick(&orders)?(key))]
            }
            Purpose::Join | Purpose::Sync | Purpose::Merge | Purpose::Referred => {
                let claim = Packed::new(self.false_claim()?);
                let gone = Summary { id: claim.id(), version: claim.version(), state: State::Left };
                vec![
                    Message::Claims(ClaimList::pack([&*claim]).pop()?),
                    Message::Forgotten(Forgotten { items: BoundedVec::truncated(vec![gone]) }),
                ]
            }
            Purpose::Probe { .. } | Purpose::Liveness { .. } => Vec::new(),
        })
    }
}
