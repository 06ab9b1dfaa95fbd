//! Sets of completion indexes in the Job status format, such as `1,3-5,7`.

use std::{fmt, iter::once};

/// A set of indexes, stored as sorted closed intervals that neither overlap nor touch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Indexes(Vec<(i32, i32)>);

impl Indexes {
    /// Parses the status format, ignoring malformed intervals and indexes at or above `completions`.
    pub fn parse(text: &str, completions: i32) -> Self {
        let interval = |part: &str| {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let first: i32 = first.trim().parse().ok()?;
            let last: i32 = last.trim().parse().ok()?;
            let last = last.min(completions - 1);
            (first >= 0 && first <= last).then_some((first, last))
        };
        Self::merged(text.split(',').filter_map(interval).collect())
    }

    fn merged(mut intervals: Vec<(i32, i32)>) -> Self {
        intervals.sort_unstable();
        let mut merged: Vec<(i32, i32)> = Vec::with_capacity(intervals.len());
        for (first, last) in intervals {
            match merged.last_mut() {
                Some(previous) if first <= previous.1.saturating_add(1) => previous.1 = previous.1.max(last),
                _ => merged.push((first, last)),
            }
        }
        Self(merged)
    }

    /// Returns the union of two sets.
    pub fn union(&self, other: &Self) -> Self {
        Self::merged(self.0.iter().chain(&other.0).copied().collect())
    }

    /// Returns whether the set contains `index`.
    pub fn contains(&self, index: i32) -> bool {
        let position = self.0.partition_point(|(_, last)| *last < index);
        self.0.get(position).is_some_and(|(first, _)| *first <= index)
    }

    /// Returns the number of indexes.
    pub fn total(&self) -> i32 {
        self.0.iter().map(|(first, last)| last - first + 1).sum()
    }

    /// Returns the size of the intersection.
    pub fn intersection_size(&self, other: &Self) -> i32 {
        self.total() + other.total() - self.union(other).total()
    }

    /// Returns the indexes below `completions` that are not in the set, in ascending order.
    pub fn missing(&self, completions: i32) -> impl Iterator<Item = i32> + '_ {
        let starts = once(0).chain(self.0.iter().map(|(_, last)| last.saturating_add(1)));
        let ends = self.0.iter().map(move |(first, _)| completions.min(*first)).chain(once(completions));
        starts.zip(ends).flat_map(|(start, end)| start..end)
    }
}

impl FromIterator<i32> for Indexes {
    fn from_iter<I: IntoIterator<Item = i32>>(indexes: I) -> Self {
        Self::merged(indexes.into_iter().map(|index| (index, index)).collect())
    }
}

impl fmt::Display for Indexes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, (first, last)) in self.0.iter().enumerate() {
            if position > 0 {
                f.write_str(",")?;
            }
            match last - first {
                0 => write!(f, "{first}")?,
                // Kubernetes writes two consecutive indexes as a list, not a range.
                1 => write!(f, "{first},{last}")?,
                _ => write!(f, "{first}-{last}")?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn format_matches_kubernetes() {
        for (text, completions, expected) in
            [("", 5, ""), ("0-2", 5, "0-2"), ("0,1", 5, "0,1"), ("1,3-5,7", 6, "1,3-5"), ("x,-1,4-2,3", 9, "3")]
        {
            assert_eq!(Indexes::parse(text, completions).to_string(), expected, "{text}");
        }
    }

    proptest! {
        #[test]
        fn behaves_like_a_set(a in prop::collection::btree_set(0_i32..40, 0..30), b in prop::collection::btree_set(0_i32..40, 0..30)) {
            let indexes = |set: &BTreeSet<i32>| set.iter().copied().collect::<Indexes>();
            let both = indexes(&a).union(&indexes(&b));
            let union: BTreeSet<i32> = a.union(&b).copied().collect();
            prop_assert_eq!(&both, &indexes(&union));
            prop_assert!((0..40).all(|index| both.contains(index) == union.contains(&index)));
            prop_assert_eq!(usize::try_from(both.total()).expect("non-negative"), union.len());
            prop_assert_eq!(usize::try_from(indexes(&a).intersection_size(&indexes(&b))).expect("non-negative"), a.intersection(&b).count());
            prop_assert_eq!(Indexes::parse(&both.to_string(), 40), both);
        }
    }
}
