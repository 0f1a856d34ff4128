//! Assertions that print what they found. The tests of several crates include this file by its
//! path, because they cannot depend on this crate.

/// Asserts that a text, or an error's message, contains each of the parts.
#[macro_export]
macro_rules! assert_contains {
    ($text:expr, $($part:expr),+ $(,)?) => {{
        let text = $text.to_string();
        $(assert!(text.contains($part), "{:?} is not in: {text}", $part);)+
    }};
}

/// Asserts that the time since an `Instant` is in a range of durations.
#[macro_export]
macro_rules! assert_elapsed {
    ($since:expr, $range:expr $(,)?) => {{
        let elapsed = $since.elapsed();
        let range = $range;
        assert!(range.contains(&elapsed), "{elapsed:?} is not in {range:?}");
    }};
}
