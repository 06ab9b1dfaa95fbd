//! The interval notation for a Job's completion indexes, such as `1,3-5`.

/// Counts the indexes in `text`, which must be increasing and below `completions`.
///
/// # Errors
/// Returns the Kubernetes message for the first invalid interval.
pub(crate) fn count(text: &str, completions: i64) -> Result<i64, String> {
    if text.is_empty() {
        return Ok(0);
    }

    let (mut last, mut total) = (None, 0);
    for interval in text.split(',') {
        let (first, end) = parse_interval(interval, completions)?;
        if let Some(last) = last.filter(|last| *last >= first) {
            return Err(format!("non-increasing order, previous: {last}, current: {first}"));
        }
        total += end - first + 1;
        last = Some(end);
    }
    Ok(total)
}

/// Returns the lowest index in both sets. Invalid intervals are skipped.
pub(crate) fn first_overlap(one: &str, other: &str, completions: i64) -> Option<i64> {
    let intervals =
        |text| str::split(text, ',').filter_map(|interval| parse_interval(interval, completions).ok()).peekable();
    let (mut ones, mut others) = (intervals(one), intervals(other));
    while let (Some(&(first, last)), Some(&(from, to))) = (ones.peek(), others.peek()) {
        if first <= to && from <= last {
            return Some(first.max(from));
        }
        if first <= from {
            ones.next()
        } else {
            others.next()
        };
    }

    None
}

fn parse_interval(interval: &str, completions: i64) -> Result<(i64, i64), String> {
    let number = |text: &str| -> Result<i64, String> {
        let quoted = apimachinery::gotext::quote(text);
        let number: i64 = text.parse().map_err(|_| format!("cannot convert string to integer for index: {quoted}"))?;
        if number >= completions { Err(format!("too large index: {quoted}")) } else { Ok(number) }
    };

    let parts: Vec<_> = interval.split('-').collect();
    match parts[..] {
        [one] => number(one).map(|one| (one, one)),
        [first, end] => {
            let (first, end) = (number(first)?, number(end)?);
            if first >= end {
                return Err(format!("non-increasing order, previous: {first}, current: {end}"));
            }
            Ok((first, end))
        }
        _ => Err(format!(
            "the fragment {} violates the requirement that an index interval can have at most two parts separated by '-'",
            apimachinery::gotext::quote(interval)
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_sums_intervals_and_rejects_invalid_ones() {
        assert_eq!(count("", 1), Ok(0));
        assert_eq!(count("0,2-4", 5), Ok(4));
        for (text, detail) in [
            ("x", "cannot convert string to integer for index: \"x\""),
            ("5", "too large index: \"5\""),
            ("2-2", "non-increasing order, previous: 2, current: 2"),
            ("2,1", "non-increasing order, previous: 2, current: 1"),
        ] {
            assert_eq!(count(text, 5), Err(detail.to_owned()));
        }
        assert!(count("1-2-3", 5).is_err());
    }

    #[test]
    fn first_overlap_returns_lowest_common_index() {
        assert_eq!(first_overlap("0-2,7", "3,5-8", 9), Some(7));
        assert_eq!(first_overlap("x,1-4", "0,3", 9), Some(3));
        assert_eq!(first_overlap("", "0", 9), None);
    }
}
