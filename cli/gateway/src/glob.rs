//! The patterns of `SCAN`: `*`, `?`, classes such as `[^a-c]`, and `\` before a literal byte.

/// The bytes that every match begins with.
pub(crate) fn literal_start(pattern: &[u8]) -> &[u8] {
    let special = pattern.iter().position(|byte| b"*?[\\".contains(byte));
    &pattern[..special.unwrap_or(pattern.len())]
}

/// Whether `text` matches `pattern`. It backtracks only to the last `*`, so its time is at most the
/// product of the two lengths.
pub(crate) fn matches(mut pattern: &[u8], mut text: &[u8]) -> bool {
    let mut star = None;
    while let [byte, rest @ ..] = text {
        if let [b'*', after @ ..] = pattern {
            pattern = after;
            star = Some((after, text));
        } else if let Some(after) = take(pattern, *byte) {
            pattern = after;
            text = rest;
        } else if let Some((after, [_, rest @ ..])) = star {
            pattern = after;
            text = rest;
            star = Some((after, rest));
        } else {
            return false;
        }
    }
    pattern.iter().all(|byte| *byte == b'*')
}

/// The rest of the pattern, if its first element matches `byte`.
fn take(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    let (mut class, is_negated) = match pattern {
        [] => return None,
        [b'?', rest @ ..] => return Some(rest),
        [b'[', b'^', rest @ ..] => (rest, true),
        [b'[', rest @ ..] => (rest, false),
        [b'\\', own, rest @ ..] | [own, rest @ ..] => return (*own == byte).then_some(rest),
    };
    let mut is_in = false;
    loop {
        let (low, high, rest) = match class {
            [b'\\', own, rest @ ..] => (own, own, rest),
            [b']', rest @ ..] | rest @ [] => return (is_in != is_negated).then_some(rest),
            [from, b'-', to, rest @ ..] => (from.min(to), from.max(to), rest),
            [own, rest @ ..] => (own, own, rest),
        };
        is_in = is_in || (*low..=*high).contains(&byte);
        class = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_redis() {
        for (pattern, matching, other) in [
            ("h?llo", "hello", "hllo"),
            ("h*l*o*", "halalo", "hall"),
            ("*ab", "aab", "aba"),
            ("h[ae]y", "hay", "hiy"),
            ("h[^c-a]y", "hey", "hby"),
            (r"a\*[\]]", "a*]", "ab]"),
            ("a[b", "ab", "a["),
        ] {
            assert!(
                matches(pattern.as_bytes(), matching.as_bytes()),
                "{pattern}"
            );
            assert!(!matches(pattern.as_bytes(), other.as_bytes()), "{pattern}");
        }
    }
}
