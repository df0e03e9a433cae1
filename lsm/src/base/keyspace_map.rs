//! A map from keyspace ids to values, whose size depends only on the live keyspaces.
//!
//! Ids are never reused, so a vector indexed by id would grow with every keyspace ever created.
//! This map stores chunks of consecutive ids and omits the empty chunks. Copies share their chunks
//! until they are modified, so copying the map to change one entry is cheap.

use crate::base::key::KeyspaceId;
use std::sync::Arc;

/// The number of consecutive ids in a chunk.
const CHUNK_IDS: u32 = 32;

type Chunk<T> = [Option<T>; CHUNK_IDS as usize];

/// A map from keyspace ids to values, ordered by id.
#[derive(Clone, Debug)]
pub struct KeyspaceMap<T> {
    /// The chunks that have a value, each with its first id divided by `CHUNK_IDS`, ascending.
    chunks: Vec<(u32, Arc<Chunk<T>>)>,
    len: usize,
}

impl<T> Default for KeyspaceMap<T> {
    fn default() -> Self {
        KeyspaceMap { chunks: Vec::new(), len: 0 }
    }
}

impl<T> KeyspaceMap<T> {
    /// Returns the number of values.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns true if there are no values.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the value of keyspace `id`.
    #[inline]
    pub fn get(&self, id: KeyspaceId) -> Option<&T> {
        let number = id.0 / CHUNK_IDS;
        // Unless an earlier chunk is empty, a chunk's position equals its number.
        let chunk = match self.chunks.get(number as usize) {
            Some((found, chunk)) if *found == number => chunk,
            _ => &self.chunks[self.position(id).ok()?].1,
        };
        chunk[slot(id)].as_ref()
    }

    /// Iterates over the values in the order of their ids.
    pub fn iter(&self) -> impl Iterator<Item = &T> + Clone {
        self.chunks.iter().flat_map(|(_, chunk)| chunk.iter().flatten())
    }

    /// Iterates over the ids and their values.
    pub fn entries(&self) -> impl Iterator<Item = (KeyspaceId, &T)> {
        self.chunks.iter().flat_map(|(number, chunk)| {
            chunk.iter().zip(0..CHUNK_IDS).filter_map(move |(value, offset)| {
                Some((KeyspaceId(number * CHUNK_IDS + offset), value.as_ref()?))
            })
        })
    }

    /// Iterates over the ids in ascending order.
    pub fn ids(&self) -> impl Iterator<Item = KeyspaceId> {
        self.entries().map(|(id, _)| id)
    }

    /// Returns the position of the chunk for `id`, or the position at which to insert it.
    #[inline(never)]
    fn position(&self, id: KeyspaceId) -> Result<usize, usize> {
        self.chunks.binary_search_by_key(&(id.0 / CHUNK_IDS), |(number, _)| *number)
    }
}

impl<T: Clone> KeyspaceMap<T> {
    /// Returns the value of keyspace `id` for modification.
    pub fn get_mut(&mut self, id: KeyspaceId) -> Option<&mut T> {
        let position = self.position(id).ok()?;
        Arc::make_mut(&mut self.chunks[position].1)[slot(id)].as_mut()
    }

    /// Iterates over the values for modification.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.chunks.iter_mut().flat_map(|(_, chunk)| Arc::make_mut(chunk).iter_mut().flatten())
    }

    /// Sets the value of keyspace `id`.
    pub fn insert(&mut self, id: KeyspaceId, value: T) {
        let position = self.position(id).unwrap_or_else(|position| {
            let chunk = Arc::new(std::array::from_fn(|_| None));
            self.chunks.insert(position, (id.0 / CHUNK_IDS, chunk));
            position
        });
        let old = Arc::make_mut(&mut self.chunks[position].1)[slot(id)].replace(value);
        self.len += usize::from(old.is_none());
    }

    /// Removes and returns the value of keyspace `id`.
    pub fn remove(&mut self, id: KeyspaceId) -> Option<T> {
        let position = self.position(id).ok()?;
        let chunk = Arc::make_mut(&mut self.chunks[position].1);
        let value = chunk[slot(id)].take()?;
        if chunk.iter().all(Option::is_none) {
            self.chunks.remove(position);
        }
        self.len -= 1;
        Some(value)
    }
}

impl<T: Clone> FromIterator<(KeyspaceId, T)> for KeyspaceMap<T> {
    fn from_iter<I: IntoIterator<Item = (KeyspaceId, T)>>(entries: I) -> Self {
        let mut map = KeyspaceMap::default();
        entries.into_iter().for_each(|(id, value)| map.insert(id, value));
        map
    }
}

#[inline]
fn slot(id: KeyspaceId) -> usize {
    (id.0 % CHUNK_IDS) as usize
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;
    use treering_random::Random;

    #[test]
    fn map_matches_a_btree_map_and_copies_are_independent() {
        let mut random = Random::new(1);
        let (mut map, mut model) = (KeyspaceMap::default(), BTreeMap::new());
        let random_id = |random: &mut Random| {
            let base = [0, 30, 100, u32::MAX - 3][random.below(4) as usize];
            KeyspaceId(base + random.below(4) as u32)
        };
        for value in 0..2000 {
            let (copy, copied_model) = (map.clone(), model.clone());
            let id = random_id(&mut random);
            if random.one_in(3) {
                map.insert(id, value);
                model.insert(id, value);
            } else {
                assert_eq!(map.remove(id), model.remove(&id));
            }
            let id = random_id(&mut random);
            assert_eq!((map.get(id), map.len()), (model.get(&id), model.len()));
            assert!(map.entries().eq(model.iter().map(|(id, value)| (*id, value))));
            assert!(copy.iter().eq(copied_model.values()));
            assert!(map.chunks.len() <= map.len());
        }
    }
}
