//! The [W3C trace context](https://www.w3.org/TR/trace-context/#traceparent-header) of a call.

use std::fmt;
use std::str::FromStr;

use super::ConvertError;

/// A `traceparent` of version 00. Neither id is zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceContext {
    pub trace: [u8; 16],
    /// The span that makes the call.
    pub span: [u8; 8],
    pub flags: u8,
}

impl FromStr for TraceContext {
    type Err = ConvertError;

    fn from_str(text: &str) -> Result<Self, ConvertError> {
        let parse = || {
            let mut parts = text.strip_prefix("00-")?.split('-');
            let (trace, span) = (hex(parts.next()?)?, hex(parts.next()?)?);
            let [flags] = hex(parts.next()?)?;
            let is_valid = parts.next().is_none() && trace != [0; 16] && span != [0; 8];
            is_valid.then_some(Self { trace, span, flags })
        };
        parse().ok_or_else(|| ConvertError {
            field: "traceparent",
            problem: "must be 00-TRACE-SPAN-FLAGS with 32, 16 and 2 lowercase hexadecimal digits, and ids above zero"
                .to_owned(),
        })
    }
}

impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (trace, span) = (u128::from_be_bytes(self.trace), u64::from_be_bytes(self.span));
        write!(f, "00-{trace:032x}-{span:016x}-{:02x}", self.flags)
    }
}

fn hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    if text.len() != 2 * N || !text.bytes().all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f')) {
        return None;
    }
    u128::from_str_radix(text, 16).ok()?.to_be_bytes().last_chunk().copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_valid_traceparent_is_parsed() {
        let good = "00-0af7651916cd43dd8448eb211c80319c-00ad6b7169203331-01";
        let parsed: TraceContext = good.parse().unwrap();
        assert_eq!((parsed.trace[0], parsed.span[1], parsed.flags), (0x0a, 0xad, 1));
        assert_eq!(parsed.to_string(), good);
        for bad in [
            String::new(),
            good.to_uppercase(),
            format!("{good}-00"),
            format!("{good}\n"),
            good.replacen("00", "ff", 1),
            good.replace("-01", "-+1"),
            good.replace("-01", "-é"),
            good.replace("00ad6b7169203331", &"0".repeat(16)),
            good.replace("0af7651916cd43dd8448eb211c80319c", &"0".repeat(32)),
        ] {
            assert_eq!(bad.parse::<TraceContext>().unwrap_err().field, "traceparent", "{bad}");
        }
    }
}
