//! A sorted map whose clones share what has not changed: a copy-on-write B+ tree. The overhead per
//! entry is a few bytes, against about 100 in the binary trees of `rpds`.

use std::{borrow::Borrow, sync::Arc};

/// Largest number of entries in a node. Nodes are not merged, but removed when they are empty.
const MAX_NODE_LEN: usize = 32;

#[derive(Clone, Debug)]
pub(super) struct Tree<K, V>(Arc<TreeNode<K, V>>);

#[derive(Clone, Debug)]
enum TreeNode<K, V> {
    Leaf(Vec<(K, V)>),
    /// The children, each with a lower bound of its keys. The bound of the first child is never
    /// read.
    Branch(Vec<(K, Tree<K, V>)>),
}

use TreeNode::{Branch, Leaf};

impl<K, V> Default for Tree<K, V> {
    fn default() -> Self {
        Self(Arc::new(Leaf(Vec::new())))
    }
}

fn search<K: Borrow<Q>, Q: Ord + ?Sized, T>(all: &[(K, T)], key: &Q) -> Result<usize, usize> {
    all.binary_search_by(|(other, _)| other.borrow().cmp(key))
}

fn child<K: Borrow<Q>, Q: Ord + ?Sized, T>(all: &[(K, T)], key: &Q) -> usize {
    all[1..].partition_point(|(first, _)| first.borrow() <= key)
}

/// Inserts an entry into a node. A full node is split, and its second part is returned.
fn insert_at<T>(all: &mut Vec<T>, at: usize, new: T) -> Option<Vec<T>> {
    debug_assert!(all.len() <= MAX_NODE_LEN);
    if all.len() < MAX_NODE_LEN {
        if all.len() == all.capacity() {
            all.reserve_exact((all.len() + 1).min(8).min(MAX_NODE_LEN - all.len()));
        }
        all.insert(at, new);
        return None;
    }
    // An agent that loads the catalog inserts most entries in ascending order. Splitting near the
    // end then leaves nearly full nodes instead of half-empty ones.
    let middle = if at == all.len() { MAX_NODE_LEN - 4 } else { MAX_NODE_LEN / 2 };
    let mut second = all.split_off(middle);
    match at.checked_sub(middle) {
        Some(at) => drop(insert_at(&mut second, at, new)),
        None => all.insert(at, new),
    }
    all.shrink_to_fit();
    Some(second)
}

impl<K: Ord + Clone, V: Clone> Tree<K, V> {
    pub(super) fn is_empty(&self) -> bool {
        matches!(&*self.0, Leaf(all) if all.is_empty())
    }

    pub(super) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        match &*self.0 {
            Leaf(all) => Some(&all[search(all, key).ok()?].1),
            Branch(all) => all[child(all, key)].1.get(key),
        }
    }

    pub(super) fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        match Arc::make_mut(&mut self.0) {
            Leaf(all) => search(all, key).ok().map(|at| &mut all[at].1),
            Branch(all) => {
                let at = child(all, key);
                all[at].1.get_mut(key)
            }
        }
    }

    /// Adds an entry, or replaces key and value.
    pub(super) fn insert(&mut self, key: K, value: V) {
        self.upsert(key, |_| value);
    }

    /// Adds or replaces an entry, whose value is computed from the old value.
    fn upsert(&mut self, key: K, value: impl FnOnce(Option<&V>) -> V) {
        if let Some(second) = self.insert_below(key, value) {
            self.0 = Arc::new(Branch(vec![(second.0.clone(), self.clone()), second]));
        }
    }

    /// Inserts into this subtree. If its root had to be split, returns the new sibling with its
    /// lowest key.
    fn insert_below(&mut self, key: K, value: impl FnOnce(Option<&V>) -> V) -> Option<(K, Self)> {
        match Arc::make_mut(&mut self.0) {
            Leaf(all) => match search(all, &key) {
                Ok(at) => {
                    all[at] = (key, value(Some(&all[at].1)));
                    None
                }
                Err(at) => {
                    let second = insert_at(all, at, (key, value(None)))?;
                    Some((second[0].0.clone(), Self(Arc::new(Leaf(second)))))
                }
            },
            Branch(all) => {
                let at = child(all, &key);
                let new = all[at].1.insert_below(key, value)?;
                let second = insert_at(all, at + 1, new)?;
                Some((second[0].0.clone(), Self(Arc::new(Branch(second)))))
            }
        }
    }

    pub(super) fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        match Arc::make_mut(&mut self.0) {
            Leaf(all) => search(all, key).ok().map(|at| all.remove(at).1),
            Branch(all) => {
                let at = child(all, key);
                let removed = all[at].1.remove(key);
                if all[at].1.is_empty() {
                    all.remove(at);
                }
                if let [(_, only)] = &all[..] {
                    *self = only.clone();
                }
                removed
            }
        }
    }

    /// The entries from the first key for which `is_before` is false to the end of that key's leaf.
    fn run(&self, is_before: &impl Fn(&K) -> bool) -> &[(K, V)] {
        match &*self.0 {
            Leaf(all) => &all[all.partition_point(|(key, _)| is_before(key))..],
            Branch(all) => {
                let first = all[1..].partition_point(|(key, _)| is_before(key));
                let mut runs = all[first..].iter().map(|(_, tree)| tree.run(is_before));
                runs.find(|run| !run.is_empty()).unwrap_or_default()
            }
        }
    }

    /// Iterates over the entries whose keys are at least `first`. To avoid allocating a stack, it
    /// finds each next leaf by a new search from the root.
    pub(super) fn iter_from(&self, first: K) -> impl Iterator<Item = &(K, V)> {
        let mut run = self.run(&|key| *key < first);
        std::iter::from_fn(move || {
            let entry = run.split_off_first()?;
            if run.is_empty() {
                run = self.run(&|key| *key <= entry.0);
            }
            Some(entry)
        })
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &(K, V)> {
        let mut root = Some(self);
        let mut waiting = Vec::new();
        let leaves = std::iter::from_fn(move || {
            loop {
                match &*root.take().or_else(|| waiting.pop())?.0 {
                    Leaf(all) => return Some(all),
                    Branch(all) => waiting.extend(all.iter().rev().map(|(_, tree)| tree)),
                }
            }
        });
        leaves.flatten()
    }
}

/// A tree whose values are counts serves as a multiset of its keys.
impl<K: Ord + Clone> Tree<K, u32> {
    pub(super) fn add(&mut self, key: K, number: u32) {
        self.upsert(key, |count| count.map_or(number, |count| count + number));
    }

    /// Raises or lowers the count of a key by one. A key whose count reaches 0 is removed.
    pub(super) fn count(&mut self, key: K, is_added: bool) {
        if is_added {
            self.add(key, 1);
        } else if let Some(count @ 2..) = self.remove(&key) {
            self.insert(key, count - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn it_does_what_a_map_does_and_clones_stay_as_they_were() {
        let mut tree = Tree::default();
        let mut map = BTreeMap::new();
        let mut clones = Vec::new();
        let mut number = 1_u32;
        for step in 0..30_000 {
            number = number.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            // Phases with random keys alternate with phases that go through all keys in order.
            let (key, is_added) = match step / 3000 {
                2 | 6 => (step % 3000, step % 1000 == 500),
                7 => (step % 3000, true),
                9 => (step % 3000, false),
                _ => ((number >> 16) % 3000, !(number >> 8).is_multiple_of(4)),
            };
            if is_added {
                tree.insert(key, step);
                map.insert(key, step);
            } else {
                assert_eq!(tree.remove(&key), map.remove(&key));
            }
            assert_eq!(tree.get(&key), map.get(&key));
            let next = tree.iter_from(key).map(|(k, v)| (k, v));
            assert!(next.take(2).eq(map.range(key..).take(2)));
            if step % 700 == 0 {
                clones.push((tree.clone(), map.clone()));
            }
        }
        assert!(tree.is_empty());
        assert!(clones.into_iter().all(|(tree, map)| tree.iter().copied().eq(map)));
    }
}
