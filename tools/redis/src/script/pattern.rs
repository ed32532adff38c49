//! Measures a Lua pattern search before Lua runs it.
//!
//! Lua's matcher backtracks and cannot be interrupted. This one takes the same path as that of Lua 5.1, counts its
//! steps, and can give up.

use std::ops::Range;

/// The steps of one call of `string.find`, `match`, `gmatch` or `gsub`, or a number above `limit`.
///
/// `function` is `plain` for a plain `find`. `extra` is the first position, or the length of `gsub`'s replacement.
pub fn steps(function: &str, text: &[u8], pattern: &[u8], extra: f64, limit: usize) -> usize {
    let (extra, finds_all) =
        (if extra.abs() < 1e15 { extra as isize } else { 1 }, function.starts_with('g'));
    let mut start = match extra {
        _ if finds_all => 0,
        ..0 => text.len().saturating_add_signed(extra),
        _ => extra.unsigned_abs().saturating_sub(1).min(text.len()),
    };
    let items = pattern.split(|byte| *byte == 0).next().unwrap_or_default();
    if function == "plain"
        || function == "find" && !items.iter().any(|it| b"^$*+?.([%-".contains(it))
    {
        // `memchr` and `memcmp` take many bytes per step.
        let candidates =
            text[start..].iter().zip(start..).filter(|(byte, _)| pattern.first() == Some(byte));
        let mut steps = 0;
        for (_, at) in candidates {
            steps += 1 + pattern.len() / 32;
            if steps > limit || text[at..].starts_with(pattern) {
                break;
            }
        }
        return steps;
    }
    let anchored = items.strip_prefix(b"^").filter(|_| function != "gmatch");
    let mut matcher = Matcher { text, steps: 0, limit, captures: Vec::new() };
    while start <= text.len() {
        matcher.captures.clear();
        match matcher.run(start, anchored.unwrap_or(items)) {
            Ok(None) if anchored.is_none() => start += 1,
            Ok(Some(end)) if anchored.is_none() && finds_all => {
                matcher.steps += extra.unsigned_abs();
                start = end.max(start + 1);
            }
            _ => break,
        }
    }
    matcher.steps
}

/// The limit is reached, or Lua will reject the pattern at this point.
#[derive(Debug)]
struct Stop;

struct Matcher<'a> {
    text: &'a [u8],
    steps: usize,
    limit: usize,
    captures: Vec<Capture>,
}

enum Capture {
    Open(usize),
    Closed(Range<usize>),
    Position,
}

impl Matcher<'_> {
    /// Returns the end of the match that starts at `at`.
    fn run(&mut self, at: usize, pattern: &[u8]) -> Result<Option<usize>, Stop> {
        self.spend(1)?;
        let ahead = &self.text[at..];
        let (length, rest) = match pattern {
            [] => return Ok(Some(at)),
            [b'$'] => return Ok(ahead.is_empty().then_some(at)),
            [b'(', b')', rest @ ..] => return self.open(Capture::Position, at, rest),
            [b'(', rest @ ..] => return self.open(Capture::Open(at), at, rest),
            [b')', rest @ ..] => return self.close(at, rest),
            [b'%', b'b', open, close, rest @ ..] => (self.balanced(ahead, *open, *close)?, rest),
            [b'%', b'f', rest @ ..] if rest.starts_with(b"[") => {
                let (set, rest) = split_class(rest)?;
                let has = |byte: Option<&u8>| in_class(set, byte.copied().unwrap_or(0));
                ((!has(self.text[..at].last()) && has(ahead.first())).then_some(0), rest)
            }
            [b'%', b'b' | b'f' | b'0', ..] => return Err(Stop),
            [b'%', digit @ b'1'..=b'9', rest @ ..] => {
                let copy = match self.captures.get(usize::from(digit - b'1')) {
                    Some(Capture::Closed(range)) => &self.text[range.clone()],
                    Some(Capture::Position) => return Ok(None),
                    _ => return Err(Stop),
                };
                self.spend(copy.len() / 32)?;
                (ahead.starts_with(copy).then_some(copy.len()), rest)
            }
            _ => return self.repeat(at, pattern),
        };
        length.map_or(Ok(None), |length| self.run(at + length, rest))
    }

    /// Matches a class with its quantifier, and then the rest.
    fn repeat(&mut self, at: usize, pattern: &[u8]) -> Result<Option<usize>, Stop> {
        let (class, rest) = split_class(pattern)?;
        let (least, most, rest) = match rest {
            [b'?', rest @ ..] => (0, 1, rest),
            [b'*', rest @ ..] => (0, usize::MAX, rest),
            [b'+', rest @ ..] => (1, usize::MAX, rest),
            [b'-', rest @ ..] => {
                for end in at.. {
                    let found = self.run(end, rest)?;
                    if found.is_some() || !self.has(end, class)? {
                        return Ok(found);
                    }
                }
                return Ok(None);
            }
            _ => (1, 1, rest),
        };
        let mut count = 0;
        while count < most && self.has(at + count, class)? {
            count += 1;
        }
        (least..=count).rev().find_map(|count| self.run(at + count, rest).transpose()).transpose()
    }

    fn has(&mut self, at: usize, class: &[u8]) -> Result<bool, Stop> {
        self.spend(1 + class.len() / 8)?;
        Ok(self.text.get(at).is_some_and(|byte| in_class(class, *byte)))
    }

    fn open(&mut self, capture: Capture, at: usize, rest: &[u8]) -> Result<Option<usize>, Stop> {
        let count = self.captures.len();
        self.captures.push(capture);
        let found = self.run(at, rest);
        self.captures.truncate(count);
        found
    }

    fn close(&mut self, at: usize, rest: &[u8]) -> Result<Option<usize>, Stop> {
        let open = |(index, capture): (usize, &Capture)| match capture {
            Capture::Open(start) => Some((index, *start)),
            _ => None,
        };
        let (index, start) = self.captures.iter().enumerate().rev().find_map(open).ok_or(Stop)?;
        self.captures[index] = Capture::Closed(start..at);
        let found = self.run(at, rest);
        self.captures[index] = Capture::Open(start);
        found
    }

    fn balanced(&mut self, text: &[u8], open: u8, close: u8) -> Result<Option<usize>, Stop> {
        let Some(inner) = text.strip_prefix(&[open]) else { return Ok(None) };
        let mut depth = 1;
        let end = inner.iter().position(|byte| {
            depth += if *byte == close { -1 } else { i32::from(*byte == open) };
            depth == 0
        });
        self.spend(end.unwrap_or(inner.len()))?;
        Ok(end.map(|end| end + 2))
    }

    fn spend(&mut self, steps: usize) -> Result<(), Stop> {
        self.steps += steps;
        if self.steps > self.limit { Err(Stop) } else { Ok(()) }
    }
}

/// Splits off the first class: a byte, an escape or a set, whose first member can be `]`.
fn split_class(pattern: &[u8]) -> Result<(&[u8], &[u8]), Stop> {
    let width = |at: usize| pattern.get(at).map(|byte| 1 + usize::from(*byte == b'%')).ok_or(Stop);
    if !pattern.starts_with(b"[") {
        return pattern.split_at_checked(width(0)?).ok_or(Stop);
    }
    let mut end = 1 + usize::from(pattern.starts_with(b"[^"));
    loop {
        end += width(end)?;
        if pattern.get(end) == Some(&b']') {
            return Ok(pattern.split_at(end + 1));
        }
    }
}

fn in_class(class: &[u8], byte: u8) -> bool {
    match class {
        [b'.'] => true,
        [b'%', letter] => is_named(*letter, byte),
        [b'[', b'^', set @ ..] => !in_set(set, byte),
        [b'[', set @ ..] => in_set(set, byte),
        _ => class == [byte],
    }
}

/// `set` includes its closing bracket.
fn in_set(mut set: &[u8], byte: u8) -> bool {
    loop {
        let is_member;
        (is_member, set) = match set {
            [] | [_] => return false,
            [b'%', letter, rest @ ..] => (is_named(*letter, byte), rest),
            [low, b'-', high, _, ..] => ((*low..=*high).contains(&byte), &set[3..]),
            [member, rest @ ..] => (*member == byte, rest),
        };
        if is_member {
            return true;
        }
    }
}

fn is_named(letter: u8, byte: u8) -> bool {
    let is_member = match letter.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => byte.is_ascii_whitespace() || byte == 0x0b,
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return letter == byte,
    };
    is_member == letter.is_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use fastrand::Rng;
    use mlua::{Function, Lua, MultiValue};

    use super::*;

    #[test]
    fn matches_end_where_those_of_lua_do() {
        let lua = Lua::new();
        let find: Function = lua.load("string.find").eval().unwrap();
        let pieces =
            "a a b . . * + - ? ( ) ( ) () [ [ ] ] ^ $ % %a %S %s %p %z %1 %2 %bab %b %f[a] a-c";
        let pieces = Vec::from_iter(pieces.split(' '));
        for seed in 0..100_000 {
            let rng = &mut Rng::with_seed(seed);
            let pattern =
                String::from_iter((0..rng.usize(..7)).map(|_| *rng.choice(&pieces).unwrap()));
            let text = Vec::from_iter(
                (0..rng.usize(..6)).map(|_| *rng.choice(b"aaab]-%^\x0b\0\xe9").unwrap()),
            );
            let expected =
                find.call::<MultiValue>((lua.create_string(&text).unwrap(), format!("^{pattern}")));
            let mut matcher =
                Matcher { text: &text, steps: 0, limit: usize::MAX, captures: Vec::new() };
            match (expected, matcher.run(0, pattern.as_bytes())) {
                (Ok(found), Ok(end)) => {
                    assert_eq!(found.get(1).map(|it| it.as_usize().unwrap()), end, "seed {seed}")
                }
                (Err(_), Err(Stop)) => {}
                (Err(error), Ok(Some(_))) if error.to_string().contains("unfinished capture") => {}
                other => panic!("seed {seed}: {other:?}"),
            }
        }
    }

    #[test]
    fn only_slow_searches_reach_the_limit() {
        let text = [&b"b"[..], &[b'a'; 10_000]].concat();
        for (function, pattern, extra, is_slow) in [
            ("match", "^%s*(.-)%s*$", 1.0, false),
            ("gmatch", "[^,]+", 0.0, false),
            ("find", "a-a-b", 1.0, false),
            ("find", "a-a-b", 2.0, true),
            ("find", "a-a-b", -9.0, false),
            ("gsub", "a-a-b", 0.0, true),
            ("gsub", ".", 1e3, true),
            ("plain", "a-a-b", 2.0, false),
        ] {
            let steps = steps(function, &text, pattern.as_bytes(), extra, 100_000);
            assert_eq!(steps > 100_000, is_slow, "{function} {pattern} {extra}");
        }
    }
}
