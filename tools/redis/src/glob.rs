//! Redis's glob patterns: `*`, `?`, sets such as `[^a-c]`, and `\` as the escape.

/// The bytes with which every match starts.
pub fn literal_prefix(mut pattern: &[u8]) -> Vec<u8> {
    let mut prefix = Vec::new();
    loop {
        match pattern {
            [] | [b'*' | b'?' | b'[', ..] => return prefix,
            [b'\\', byte, rest @ ..] | [byte, rest @ ..] => {
                prefix.push(*byte);
                pattern = rest;
            }
        }
    }
}

/// Backtracks only to the last `*`, so the time is at most the product of the lengths.
pub fn matches(mut pattern: &[u8], mut text: &[u8]) -> bool {
    let mut last_star = None;
    loop {
        if let [b'*', rest @ ..] = pattern {
            (pattern, last_star) = (rest, Some((rest, text)));
            continue;
        }
        let [byte, later @ ..] = text else { return pattern.is_empty() };
        (pattern, text) = match (after_item(pattern, *byte), last_star) {
            (Some(rest), _) => (rest, later),
            (None, Some((rest, [_, later @ ..]))) => *last_star.insert((rest, later)),
            (None, _) => return false,
        };
    }
}

/// The rest of the pattern, if its first item matches `byte`.
fn after_item(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    let (is_negated, mut set) = match pattern {
        [] => return None,
        [b'?', rest @ ..] => return Some(rest),
        [b'[', b'^', set @ ..] => (true, set),
        [b'[', set @ ..] => (false, set),
        [b'\\', only, rest @ ..] | [only, rest @ ..] => return (*only == byte).then_some(rest),
    };
    let mut is_member = false;
    loop {
        let (from, to, rest) = match set {
            [] => break,
            [b'\\', only, rest @ ..] => (only, only, rest),
            [b']', ..] => break,
            [from, b'-', to, rest @ ..] => (from, to, rest),
            [only, rest @ ..] => (only, only, rest),
        };
        is_member |= (from.min(to)..=from.max(to)).contains(&&byte);
        set = rest;
    }
    (is_member != is_negated).then(|| set.get(1..).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn by_definition(pattern: &[u8], text: &[u8]) -> bool {
        match (pattern, text) {
            ([b'*', rest @ ..], _) => (0..=text.len()).any(|at| by_definition(rest, &text[at..])),
            (_, []) => pattern.is_empty(),
            (_, [byte, later @ ..]) => {
                after_item(pattern, *byte).is_some_and(|rest| by_definition(rest, later))
            }
        }
    }

    #[test]
    fn matching_agrees_with_full_backtracking_and_with_the_prefix() {
        let (mut rng, mut found) = (fastrand::Rng::with_seed(1), 0);
        for _ in 0..50_000 {
            let mut pick = |from: &[u8]| {
                Vec::from_iter((0..rng.usize(..7)).map(|_| *rng.choice(from).unwrap()))
            };
            let (pattern, text) = (pick(b"aab**?[]^-\\"), pick(b"aaab]-\\"));
            let is_match = matches(&pattern, &text);
            assert_eq!(is_match, by_definition(&pattern, &text), "{pattern:?} {text:?}");
            assert!(!is_match || text.starts_with(&literal_prefix(&pattern)));
            found += usize::from(is_match);
        }
        assert!(found > 1_000);
        assert!(matches(b"h[^e]l\\*[a-c]?*", b"hal*bx") && !matches(b"h[^e]*", b"he"));
    }
}
