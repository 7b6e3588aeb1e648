//! The two kinds of columns: rising numbers, and tables of many short byte strings.

use bytes::{Buf, Bytes};

/// Numbers that never decrease.
#[derive(Default)]
pub(super) struct Numbers(Bytes);

/// Stored as the number of texts, the end of each text, and all texts in a row.
#[derive(Default)]
pub(super) struct Texts {
    ends: Numbers,
    blob: Bytes,
}

impl Numbers {
    pub(super) fn encode(numbers: impl IntoIterator<Item = u64>) -> Vec<u8> {
        numbers.into_iter().flat_map(u64::to_le_bytes).collect()
    }

    pub(super) fn parse(section: Bytes) -> Option<Self> {
        let (numbers, rest) = section.as_chunks();
        let is_rising = numbers.is_sorted_by_key(|number| u64::from_le_bytes(*number));
        (is_rising && rest.is_empty()).then_some(Self(section))
    }

    pub(super) fn len(&self) -> usize {
        self.0.len() / 8
    }

    pub(super) fn get(&self, i: usize) -> Option<u64> {
        self.0.as_chunks().0.get(i).copied().map(u64::from_le_bytes)
    }

    /// Returns the number before position `i`, or 0 if there is none.
    fn before(&self, i: usize) -> u64 {
        i.checked_sub(1).and_then(|before| self.get(before)).unwrap_or(0)
    }

    pub(super) fn n_at_most(&self, limit: u64) -> usize {
        let (numbers, _) = self.0.as_chunks();
        numbers.partition_point(|number| u64::from_le_bytes(*number) <= limit)
    }
}

impl Texts {
    pub(super) fn encode<'a>(texts: impl Iterator<Item = &'a [u8]> + Clone) -> Vec<u8> {
        let n = texts.clone().count() as u64;
        let ends = starts(texts.clone().map(|text| text.len() as u64)).skip(1);
        let mut section = Numbers::encode([n].into_iter().chain(ends));
        texts.for_each(|text| section.extend_from_slice(text));
        section
    }

    /// Takes a missing section for an empty table.
    pub(super) fn parse_optional(blob: Bytes) -> Option<Self> {
        if blob.is_empty() {
            return Some(Self::default());
        }
        Self::parse(blob)
    }

    pub(super) fn parse(mut blob: Bytes) -> Option<Self> {
        let n_bytes = blob.try_get_u64_le().ok()?.checked_mul(8)?;
        let ends = Numbers::parse(take(&mut blob, n_bytes)?)?;
        (ends.before(ends.len()) == blob.len() as u64).then_some(Self { ends, blob })
    }

    pub(super) fn len(&self) -> usize {
        self.ends.len()
    }

    pub(super) fn get(&self, i: usize) -> &[u8] {
        &self.blob[self.ends.before(i) as usize..self.ends.before(i + 1) as usize]
    }
}

/// Returns where each piece starts if all lie end to end, and then where the last one ends.
pub(super) fn starts(sizes: impl Iterator<Item = u64>) -> impl Iterator<Item = u64> {
    [0].into_iter().chain(sizes).scan(0u64, |start, size| {
        // The sizes of a damaged listing may add up to more than 2^64.
        *start = start.saturating_add(size);
        Some(*start)
    })
}

/// Splits off the first `n` bytes, if there are that many.
pub(super) fn take(bytes: &mut Bytes, n: u64) -> Option<Bytes> {
    (n <= bytes.len() as u64).then(|| bytes.split_to(n as usize))
}
