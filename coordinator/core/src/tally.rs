//! A multiset. It keeps the least of many changing values at hand, so that no message needs a pass over all devices.

use std::collections::BTreeMap;

#[derive(Debug)]
pub(crate) struct Tally<T>(BTreeMap<T, usize>);

impl<T: Copy + Ord> Tally<T> {
    pub(crate) fn add(&mut self, value: T) {
        *self.0.entry(value).or_default() += 1;
    }

    pub(crate) fn remove(&mut self, value: T) {
        let n = self.0.get_mut(&value).expect("only added values are removed");
        *n -= 1;
        if *n == 0 {
            self.0.remove(&value);
        }
    }

    pub(crate) fn replace(&mut self, old: T, new: T) {
        if old != new {
            self.remove(old);
            self.add(new);
        }
    }

    pub(crate) fn least(&self) -> Option<T> {
        self.0.keys().next().copied()
    }

    pub(crate) fn greatest(&self) -> Option<T> {
        self.0.keys().next_back().copied()
    }
}

impl<T> Default for Tally<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: Copy + Ord> FromIterator<T> for Tally<T> {
    fn from_iter<I: IntoIterator<Item = T>>(values: I) -> Self {
        let mut tally = Self::default();
        values.into_iter().for_each(|value| tally.add(value));
        tally
    }
}
