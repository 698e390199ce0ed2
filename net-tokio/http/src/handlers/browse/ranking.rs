//! Searches rows, and keeps the first ones in the order of the web UI.

use std::cmp::Ordering;

use quorate_catalog::{record::CheckStatus, view::Member};

use crate::{budget::LOOKUP, error::ApiError};

/// Maximum number of distinct words in a search.
const MAX_WORDS: usize = 32;

/// Compares names as people do: without case, and with `node-9` before `node-10`.
fn natural(a: &str, b: &str) -> Ordering {
    /// Splits `text` into its leading number, without leading zeros, and the rest.
    fn number(text: &[u8]) -> (&[u8], &[u8]) {
        let (digits, rest) = text.split_at(text.iter().take_while(|b| b.is_ascii_digit()).count());
        (&digits[digits.iter().take_while(|b| **b == b'0').count()..], rest)
    }
    let mut a = a.as_bytes();
    let mut b = b.as_bytes();
    while let ([x, after_x @ ..], [y, after_y @ ..]) = (a, b) {
        let order = if x.is_ascii_digit() && y.is_ascii_digit() {
            let (x, after_x) = number(a);
            let (y, after_y) = number(b);
            a = after_x;
            b = after_y;
            (x.len(), x).cmp(&(y.len(), y))
        } else {
            a = after_x;
            b = after_y;
            x.to_ascii_lowercase().cmp(&y.to_ascii_lowercase())
        };
        if order.is_ne() {
            return order;
        }
    }
    a.len().cmp(&b.len())
}

struct Entry<'a> {
    status: CheckStatus,
    name: String,
    node: Option<&'a Member>,
    id: String,
}

impl Entry<'_> {
    /// Orders rows by status, the worst first, and then by name, node and ID.
    fn compare(
        &self,
        status: CheckStatus,
        name: &str,
        node: Option<&Member>,
        id: &str,
    ) -> Ordering {
        let nodes = || [self.node, node].map(|m| m.map_or("", |m| m.record.name.as_str()));
        (status.cmp(&self.status).then_with(|| natural(&self.name, name)))
            .then_with(|| natural(nodes()[0], nodes()[1]))
            .then_with(|| self.id.as_str().cmp(id))
    }
}

/// Counts all rows and keeps the first `limit`, with at most twice as many in memory.
pub(super) struct Ranking<'a> {
    limit: usize,
    total: usize,
    /// The rows that may still end up among the first `limit`. Once `is_cut` is set, the first
    /// `limit` elements are sorted.
    first: Vec<Entry<'a>>,
    is_cut: bool,
}

impl<'a> Ranking<'a> {
    pub(super) const fn new(limit: usize) -> Self {
        Self { limit, total: 0, first: Vec::new(), is_cut: false }
    }

    pub(super) fn add(
        &mut self,
        status: CheckStatus,
        name: &str,
        node: Option<&'a Member>,
        id: &str,
    ) {
        self.total += 1;
        if self.limit == 0 {
            return;
        }
        // A row that sorts after `limit` known rows cannot be among the first.
        if self.is_cut && self.first[self.limit - 1].compare(status, name, node, id).is_le() {
            return;
        }
        self.first.push(Entry { status, name: name.to_owned(), node, id: id.to_owned() });
        if self.first.len() >= 2 * self.limit {
            self.cut();
        }
    }

    fn cut(&mut self) {
        self.first.sort_by(|a, b| a.compare(b.status, &b.name, b.node, &b.id));
        self.first.truncate(self.limit);
        self.is_cut = true;
    }

    /// Returns the total number of rows, and the node and ID of the first `limit` rows.
    pub(super) fn finish(mut self) -> (usize, Vec<(Option<&'a Member>, String)>) {
        self.cut();
        (self.total, self.first.into_iter().map(|entry| (entry.node, entry.id)).collect())
    }
}

/// The searchable fields of one row, separated by line breaks.
#[derive(Default)]
pub(super) struct Texts(pub(super) String);

impl Texts {
    pub(super) fn extend<'t>(&mut self, all: impl IntoIterator<Item = &'t str>) {
        all.into_iter().for_each(|text| self.0.extend([text, "\n"]));
    }
}

/// The distinct words of a search, in lower case.
pub(crate) fn search_words(text: &str) -> Result<Vec<String>, ApiError> {
    let mut words: Vec<_> = text.split_whitespace().map(str::to_lowercase).collect();
    words.sort();
    words.dedup();
    if words.len() > MAX_WORDS {
        let why = format!("the search has too many words; the limit is {MAX_WORDS}");
        return Err(ApiError::Parameter(why));
    }
    Ok(words)
}

/// Words that must all occur in a row. Case does not matter.
pub(super) struct Search {
    words: Vec<String>,
    texts: Texts,
}

impl Search {
    pub(super) fn new(text: &str) -> Result<Self, ApiError> {
        Ok(Self { words: search_words(text)?, texts: Texts::default() })
    }

    /// What searching one row costs of the request's work budget.
    pub(super) const fn steps(&self) -> usize {
        self.words.len() * LOOKUP
    }

    const fn is_empty(&self) -> bool {
        self.words.is_empty()
    }

    /// Whether a row contains all words. `write` supplies its texts, and is skipped for an empty
    /// search.
    pub(super) fn finds(&mut self, write: impl FnOnce(&mut Texts)) -> bool {
        if self.is_empty() {
            return true;
        }
        self.texts.0.clear();
        write(&mut self.texts);
        let text = &mut self.texts.0;
        if text.is_ascii() {
            text.make_ascii_lowercase()
        } else {
            *text = text.to_lowercase()
        }
        self.words.iter().all(|word| text.contains(word.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn numbers_in_names_count_by_their_value() {
        let names = ["", "a", "A-9", "a-010", "a-10x", "a-11", "a1", "B"];
        for (a, b) in (0..names.len()).flat_map(|a| (0..names.len()).map(move |b| (a, b))) {
            assert_eq!(natural(names[a], names[b]), a.cmp(&b), "{a} {b}");
        }
    }

    proptest! {
        #[test]
        fn the_first_rows_are_those_of_the_whole_list(
            rows in prop::collection::vec((any::<bool>(), "[aB0-2-]{0,4}"), 0..60),
            limit in 0..9_usize,
        ) {
            let ids = |limit| {
                let mut ranking = Ranking::new(limit);
                for (n, (passes, name)) in rows.iter().enumerate() {
                    let status = if *passes { CheckStatus::Passing } else { CheckStatus::Critical };
                    ranking.add(status, name, None, &n.to_string());
                }
                let (total, first) = ranking.finish();
                (total, Vec::from_iter(first.into_iter().map(|(_, id)| id)))
            };
            let (total, mut all) = ids(100);
            prop_assert_eq!((total, all.len()), (rows.len(), rows.len()));
            all.truncate(limit);
            prop_assert_eq!(ids(limit), (total, all));
        }
    }
}
