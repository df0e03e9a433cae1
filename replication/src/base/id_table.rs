//! A map for the state of requests in flight, which is large and changes many times per request.
//!
//! `HashMap` copies a value twice to insert it and twice to remove it. This table builds and drops
//! each value in its slot, and reuses the slot that was freed last, which is still in the CPU
//! cache. The low bits of an id select its chain, so ids must be sequential or hashes. The
//! iteration order is deterministic but otherwise unspecified.

/// Ends a chain of slots.
const END: u32 = u32::MAX;
/// A table that becomes empty frees its memory if it has more slots than this.
const KEPT_COUNT_MAX: usize = 1024;

#[derive(Debug)]
struct Slot<V> {
    id: u64,
    /// The next slot of the same chain, or the next free one.
    next: u32,
    value: Option<V>,
}

/// A map from ids to values.
#[derive(Debug)]
pub struct IdTable<V> {
    /// The first slot of each chain. The length is 0 or a power of 2.
    chains: Box<[u32]>,
    slots: Vec<Slot<V>>,
    first_free: u32,
    len: usize,
}

impl<V> Default for IdTable<V> {
    fn default() -> Self {
        IdTable { chains: Box::default(), slots: Vec::new(), first_free: END, len: 0 }
    }
}

impl<V> IdTable<V> {
    /// Returns the number of values.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether there are no values.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    #[inline(always)]
    fn chain_of(&self, id: u64) -> usize {
        id as usize & self.chains.len().wrapping_sub(1)
    }

    /// Returns the index of the slot before that of `id`, or `END`, and the index of its own.
    #[inline(always)]
    fn find(&self, id: u64) -> Option<(usize, usize)> {
        let (mut previous, mut index) =
            (END as usize, *self.chains.get(self.chain_of(id))? as usize);
        loop {
            match self.slots.get(index)? {
                slot if slot.id == id => return Some((previous, index)),
                slot => (previous, index) = (index, slot.next as usize),
            }
        }
    }

    #[inline(always)]
    pub(crate) fn contains_key(&self, id: &u64) -> bool {
        self.find(*id).is_some()
    }

    #[inline(always)]
    pub(crate) fn get(&self, id: &u64) -> Option<&V> {
        self.slots[self.find(*id)?.1].value.as_ref()
    }

    #[inline(always)]
    pub(crate) fn get_mut(&mut self, id: &u64) -> Option<&mut V> {
        let (_, index) = self.find(*id)?;
        self.slots[index].value.as_mut()
    }

    /// Adds a value under an id that is not in the table.
    #[inline(always)]
    pub fn insert(&mut self, id: u64, value: V) {
        self.insert_with(id, || value);
    }

    /// Like [`IdTable::insert`], but builds the value in its slot.
    #[inline(always)]
    pub(crate) fn insert_with(&mut self, id: u64, build: impl FnOnce() -> V) -> &mut V {
        debug_assert!(!self.contains_key(&id), "the id {id} is in use");
        if self.first_free == END {
            self.add_slot();
        }
        let (chain, index) = (self.chain_of(id), self.first_free);
        let slot = &mut self.slots[index as usize];
        (self.first_free, self.len) = (slot.next, self.len + 1);
        (slot.id, slot.next) = (id, std::mem::replace(&mut self.chains[chain], index));
        // Unlike an assignment, this has no old value to drop while the new one is on the stack.
        std::mem::forget(slot.value.replace(build()));
        slot.value.as_mut().expect("the slot was just filled")
    }

    /// Returns the value of `id`, after adding the one from `build` if there is none.
    #[inline(always)]
    pub(crate) fn get_or_insert_with(&mut self, id: u64, build: impl FnOnce() -> V) -> &mut V {
        match self.find(id) {
            Some((_, index)) => self.slots[index].value.as_mut().expect("the slot is in a chain"),
            None => self.insert_with(id, build),
        }
    }

    /// Removes the value of `id` unless `update` returns true for it.
    #[inline(always)]
    pub(crate) fn update(&mut self, id: u64, update: impl FnOnce(&mut V) -> bool) {
        if let Some(found @ (_, index)) = self.find(id)
            && !self.slots[index].value.as_mut().is_some_and(update)
        {
            *self.free(id, found) = None;
        }
    }

    /// Adds a free slot to a table that has none.
    #[cold]
    fn add_slot(&mut self) {
        if self.chains.len() <= 2 * self.slots.len() {
            self.chains = vec![END; (2 * self.chains.len()).max(4)].into();
            for index in 0..self.slots.len() {
                let chain = self.chain_of(self.slots[index].id);
                self.slots[index].next = std::mem::replace(&mut self.chains[chain], index as u32);
            }
        }
        self.first_free = self.slots.len() as u32;
        self.slots.push(Slot { id: 0, next: END, value: None });
    }

    /// Removes and returns a value.
    #[inline(always)]
    pub fn remove(&mut self, id: &u64) -> Option<V> {
        self.free(*id, self.find(*id)?).take()
    }

    /// Drops a value in its slot.
    #[inline(always)]
    pub(crate) fn discard(&mut self, id: &u64) {
        self.update(*id, |_| false);
    }

    /// Unlinks the slot that `find` has returned. The caller must clear the returned value.
    #[inline(always)]
    fn free(&mut self, id: u64, (previous, index): (usize, usize)) -> &mut Option<V> {
        let chain = self.chain_of(id);
        let next = std::mem::replace(&mut self.slots[index].next, self.first_free);
        *self.slots.get_mut(previous).map_or(&mut self.chains[chain], |it| &mut it.next) = next;
        (self.first_free, self.len) = (index as u32, self.len - 1);
        if self.len == 0 && self.slots.len() > KEPT_COUNT_MAX {
            self.keep_only(index);
        }
        &mut self.slots[self.first_free as usize].value
    }

    /// Frees all slots of an empty table but one, whose value has yet to be cleared.
    #[cold]
    fn keep_only(&mut self, index: usize) {
        self.slots = vec![Slot { next: END, ..self.slots.swap_remove(index) }];
        (self.chains, self.first_free) = (Box::new([END]), 0);
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&u64, &V)> {
        self.slots.iter().filter_map(|slot| Some((&slot.id, slot.value.as_ref()?))).take(self.len)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.slots.iter_mut().filter_map(|slot| slot.value.as_mut())
    }

    /// Returns the ids of the matching values in ascending order.
    pub fn matching_ids(&self, matches: impl Fn(&V) -> bool) -> Vec<u64> {
        let matching = self.iter().filter(|(_, value)| matches(value));
        let mut ids: Vec<u64> = matching.map(|(id, _)| *id).collect();
        ids.sort_unstable();
        ids
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;
    use std::rc::Rc;
    use treering_random::Random;

    #[test]
    fn table_equals_a_map_and_drops_its_values_while_it_grows_and_empties() {
        let (mut random, mut table, mut model) =
            (Random::new(1), IdTable::default(), BTreeMap::new());
        let live = Rc::new(());
        for (id_count, stride) in [(5, 1), (4000, 1), (200, 1 << 20), (4000, 6), (5, 3)] {
            for step in 0..20_000 {
                let id = random.below(id_count) * stride;
                match model.remove(&id) {
                    Some(_) if random.one_in(2) => table.discard(&id),
                    Some(value) => assert_eq!(table.remove(&id), Some((value, live.clone()))),
                    None => {
                        assert!(table.remove(&id).is_none());
                        table.get_or_insert_with(id, || (step, live.clone()));
                        table.update(id, |it| it.0 == step);
                        assert_eq!(table.get_or_insert_with(id, || unreachable!()).0, step);
                        model.insert(id, step);
                    }
                }
                assert_eq!(table.get(&id).map(|it| &it.0), model.get(&id));
                assert_eq!((table.len(), Rc::strong_count(&live) - 1), (model.len(), model.len()));
            }
            assert!(table.matching_ids(|_| true).iter().eq(model.keys()));
            while let Some((id, value)) = model.pop_first() {
                assert_eq!(table.remove(&id).unwrap().0, value);
            }
            assert!(table.slots.len() <= KEPT_COUNT_MAX);
        }
    }
}
