//! A sorted copy-on-write list, whose clones share the parts that have not changed.

use std::{
    cmp::Ordering::{self, Equal, Greater, Less},
    ops::Index,
    sync::Arc,
};

use super::steps::counted;

/// Maximum number of elements in one part of a `Sorted` list. A change copies only the part that it
/// touches.
const MAX_PART_LEN: usize = 64;

/// Something with an ID.
pub trait HasId {
    /// The ID, unique in its list.
    fn id(&self) -> &str;
}

/// A list that is sorted by ID. Clones share its parts, so that a change of a long list costs as
/// much as that of a short one.
#[derive(Debug)]
pub struct Sorted<T>(Vec<Arc<Vec<Arc<T>>>>);

impl<T> Clone for Sorted<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> Default for Sorted<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T: HasId> Sorted<T> {
    /// The element with this ID.
    pub fn get(&self, id: &str) -> Option<&Arc<T>> {
        let (n, at) = self.find(|element| element.id().cmp(id))?;
        self.0[n].get(at.ok()?)
    }

    /// Returns a function that looks up IDs like [`Self::get`], but skips the search if an ID
    /// directly follows the previous one.
    pub(super) fn finder<'a>(&'a self) -> impl FnMut(&str) -> Option<&'a Arc<T>> {
        let mut rest: &[Arc<T>] = &[];
        move |id| {
            if rest.first().is_none_or(|next| next.id() != id) {
                let (n, at) = self.find(|element| element.id().cmp(id))?;
                rest = &self.0[n][at.ok()?..];
            }
            rest.split_off_first()
        }
    }

    /// Replaces, inserts or removes the element with this ID.
    pub(super) fn write(&mut self, id: &str, new: Option<Arc<T>>) {
        self.write_at(|element| element.id().cmp(id), new);
    }
}

impl<T> Sorted<T> {
    /// All elements.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<T>> + Clone {
        counted(self.0.iter().flat_map(|part| part.iter()))
    }

    /// Whether the list has no elements.
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The number of elements.
    pub fn len(&self) -> usize {
        self.0.iter().map(|part| part.len()).sum()
    }

    /// The index of the part to which an element belongs, and the result of a binary search in that
    /// part. Returns `None` if the list is empty. Invariant: no part is empty.
    fn find(&self, order: impl Fn(&T) -> Ordering) -> Option<(usize, Result<usize, usize>)> {
        let last = self.0.last()?;
        let n = self.0.len() - 1;
        // Try the end first, because an agent that loads the catalog inserts the elements in
        // ascending order.
        Some(match order(last.last()?) {
            Less => (n, Err(last.len())),
            Equal => (n, Ok(last.len() - 1)),
            Greater => {
                let n = self.0.partition_point(|part| order(&part[0]) != Greater).saturating_sub(1);
                (n, self.0[n].binary_search_by(|element| order(element)))
            }
        })
    }

    /// Whether the list has an element for which `order` returns `Equal`.
    pub(super) fn has_at(&self, order: impl Fn(&T) -> Ordering) -> bool {
        self.find(order).is_some_and(|(_, at)| at.is_ok())
    }

    /// Replaces, inserts or removes an element in a list that is not sorted by ID alone. `order`
    /// compares an element with the position to write.
    pub(super) fn write_at(&mut self, order: impl Fn(&T) -> Ordering, new: Option<Arc<T>>) {
        let Some((n, at)) = self.find(order) else {
            self.0.extend(new.map(|new| Arc::new(vec![new])));
            return;
        };
        let part = Arc::make_mut(&mut self.0[n]);
        debug_assert!((1..=MAX_PART_LEN).contains(&part.len()));
        match (at, new) {
            (Ok(at), Some(new)) => part[at] = new,
            (Ok(at), None) => drop(part.remove(at)),
            (Err(at), Some(new)) => part.insert(at, new),
            (Err(_), None) => {}
        }
        if part.is_empty() {
            self.0.remove(n);
        } else if part.len() > MAX_PART_LEN {
            let rest = part.split_off(MAX_PART_LEN / 2);
            self.0.insert(n + 1, Arc::new(rest));
        }
    }
}

impl<T> Index<usize> for Sorted<T> {
    type Output = Arc<T>;

    /// The element at this place. It panics if the list is shorter.
    fn index(&self, mut at: usize) -> &Arc<T> {
        for part in &self.0 {
            match part.get(at) {
                Some(found) => return found,
                None => at -= part.len(),
            }
        }
        panic!("the list has fewer elements")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[derive(Debug, PartialEq)]
    struct Item(String, u32);

    impl HasId for Item {
        fn id(&self) -> &str {
            &self.0
        }
    }

    #[test]
    fn it_does_what_a_map_does() {
        let mut all = Sorted::default();
        let mut map = BTreeMap::new();
        let mut number = 1_u32;
        for step in 0..6000 {
            number = number.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            let id = (number >> 16).rem_euclid(700).to_string();
            // Additions get rarer with each step, so the list grows at first and shrinks later.
            let is_added = (number >> 8).rem_euclid(6000) > step;
            if is_added {
                map.insert(id.clone(), step);
            } else {
                map.remove(&id);
            }
            all.write(&id, is_added.then(|| Arc::new(Item(id.clone(), step))));
            assert_eq!(all.get(&id).map(|item| item.1), map.get(&id).copied());
            if step.is_multiple_of(100) {
                assert!(all.iter().map(|i| (&i.0, &i.1)).eq(&map), "{step}");
                assert!((0..all.len()).map(|at| &all[at].0).eq(map.keys()), "{step}");
                let mut find = all.finder();
                for id in map.keys().cloned().chain((0..700).map(|n| n.to_string())) {
                    assert_eq!(find(&id), all.get(&id), "{step}");
                }
            }
        }
        map.keys().for_each(|id| all.write(id, None));
        assert!(all.is_empty());
    }
}
