//! The finalizer logic shared by the protection controllers.

/// Returns the updated finalizers, or `None` if they are unchanged. `finalizer` is added to a live object and removed
/// from a terminating one that is not in use.
pub fn plan(finalizer: &str, finalizers: &[String], deleting: bool, in_use: bool) -> Option<Vec<String>> {
    let present = finalizers.iter().any(|name| name == finalizer);
    match (deleting, present) {
        (false, false) => Some(finalizers.iter().cloned().chain([finalizer.to_owned()]).collect()),
        (true, true) if !in_use => Some(finalizers.iter().filter(|name| *name != finalizer).cloned().collect()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finalizer_is_kept_while_in_use() {
        let finalizers = ["other".to_owned(), "f".to_owned()];
        assert_eq!(plan("f", &[], false, false), Some(vec!["f".to_owned()]));
        assert_eq!(plan("f", &finalizers, false, true), None);
        assert_eq!(plan("f", &finalizers, true, true), None);
        assert_eq!(plan("f", &finalizers, true, false), Some(vec!["other".to_owned()]));
        assert_eq!(plan("f", &finalizers[..1], true, false), None);
    }
}
