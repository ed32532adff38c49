//! Decodes the parameters of a URL, and refuses those that are unknown or repeated. Pure.

use std::collections::BTreeMap;

use annulus_types::Error;
use bytes::Bytes;
use percent_encoding::percent_decode_str;

/// The field of an error about a parameter's name. Fields are logged, so the name itself cannot be the field.
const QUERY: &str = "query";

pub(super) fn decode(field: &str, text: &str) -> Result<Bytes, Error> {
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if !text.split('%').skip(1).all(is_escape) {
        let message = "has a % without two hexadecimal digits; write a percent sign as %25";
        return Err(Error::bad_request(field, message));
    }
    Ok(percent_decode_str(text).collect())
}

/// The parameters that have not been used yet. Their values are bytes, because a key need not be UTF-8.
pub(super) struct Query<'a> {
    unused: BTreeMap<&'a str, Bytes>,
    /// The parameters that this kind of request has.
    known: Vec<&'static str>,
}

impl<'a> Query<'a> {
    pub(super) fn parse(text: &'a str) -> Result<Self, Error> {
        let mut unused = BTreeMap::new();
        for pair in text.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            if unused.insert(name, decode(QUERY, &value.replace('+', " "))?).is_some() {
                return Err(Error::bad_request(QUERY, format!("has {name:?} more than once")));
            }
        }
        Ok(Self { unused, known: Vec::new() })
    }

    pub(super) fn take(&mut self, name: &'static str) -> Option<Bytes> {
        self.known.push(name);
        self.unused.remove(name)
    }

    pub(super) fn parsed<T>(
        &mut self,
        name: &'static str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<Option<T>, Error> {
        let parsed = self.take(name).map(|bytes| parse(&String::from_utf8_lossy(&bytes)));
        parsed.transpose().map_err(|message| Error::bad_request(name, message))
    }

    pub(super) fn flag(&mut self, name: &'static str) -> Result<bool, Error> {
        let parse = |text: &str| match text {
            "" | "true" => Ok(true),
            "false" => Ok(false),
            _ => Err("must be true or false".to_owned()),
        };
        Ok(self.parsed(name, parse)?.unwrap_or(false))
    }

    pub(super) fn finish(self) -> Result<(), Error> {
        let Some(name) = self.unused.keys().next() else { return Ok(()) };
        let known = self.known.join(", ");
        let message = format!("has {name:?}, but this request takes only: {known}");
        Err(Error::bad_request(QUERY, message))
    }
}
