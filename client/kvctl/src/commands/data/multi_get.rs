//! `get` with several keys: one multi-get, with results in argument order.

use annulus_client::{Error, Found, MayHaveApplied};
use bytes::Bytes;

use super::{GetView, Read, absent};
use crate::args::Get;
use crate::commands::Context;
use crate::commands::session::CommandSession;
use crate::errors::exit;
use crate::output::{Answer, Format};
use crate::values::Encoding;

pub(super) async fn get(context: &Context, args: &Get) -> Result<Answer, Error> {
    if args.raw || args.receipt {
        let option = if args.raw { "raw" } else { "receipt" };
        let why = format!(
            "--{option} works with a single key only; use -o json for the details of each key"
        );
        return Err(Error::bad_request(option, why));
    }
    let keys: Result<Vec<Bytes>, Error> =
        args.keys.iter().map(|key| context.encoding.decode_key(key)).collect();
    let keys = keys?;
    let stored = CommandSession::open(context, args.session.as_deref()).await?;
    let call = stored.session.multi_get(keys.clone()).consistency(args.mode());
    let found = call.deadline(context.budget()).await?;
    stored.save(MayHaveApplied::No).await?;
    let reads: Vec<Read<'_>> = keys.iter().zip(&found).map(read).collect();
    Ok(answer(context.format, context.encoding, &reads))
}

fn read<'a>((key, found): (&'a Bytes, &'a Found)) -> Read<'a> {
    Read {
        key,
        value: found.value.as_ref(),
        version: found.version,
        expires_in: found.expires_in,
        receipt: &found.receipt,
    }
}

fn answer(format: Format, encoding: Encoding, reads: &[Read<'_>]) -> Answer {
    let code = reads.iter().map(Read::code).max().unwrap_or(exit::DONE);
    let name = |read: &Read<'_>| format!("the key {}", encoding.show(read.key).0);
    let missing = || {
        let missing = reads.iter().filter(|read| read.value.is_none());
        missing.map(|read| absent(&name(read), read.key)).collect()
    };
    match format {
        Format::Json | Format::Jsonl => {
            let views: Vec<GetView> = reads.iter().map(GetView::from).collect();
            Answer { code, ..Answer::list(format, &views, |_| String::new()) }
        }
        Format::Table => {
            // A `Table` would indent multi-line values and pad every row to the largest value.
            let mut rows = vec![("key".to_owned(), "value".to_owned())];
            rows.extend(reads.iter().filter_map(|read| {
                Some((encoding.show(read.key).0, encoding.show_line(read.value?).0))
            }));
            let width = rows.iter().map(|(key, _)| key.chars().count()).max().unwrap_or(0);
            let lines = rows.iter().map(|(key, value)| format!("{key:<width$}  {value}"));
            let out: String = lines.map(|line| format!("{}\n", line.trim_end())).collect();
            Answer { out: out.into_bytes(), err: missing(), code }
        }
        Format::Value => {
            // A missing key prints an empty line, so that lines still match the arguments.
            let line = |read: &Read<'_>| {
                let mut line = read.value.map(|value| value.to_vec()).unwrap_or_default();
                line.push(b'\n');
                line
            };
            Answer { out: reads.iter().flat_map(line).collect(), err: missing(), code }
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_client::Revision;
    use serde_json::json;

    use super::*;
    use crate::commands::data::tests::{document, text, write_receipt};

    fn shown(format: Format, values: [Option<&str>; 3]) -> Answer {
        let receipt = write_receipt();
        let keys = ["a", "b\r", "long"].map(|key| Bytes::from_static(key.as_bytes()));
        let values = values.map(|value| value.map(|text| Bytes::from(text.to_owned())));
        let reads: Vec<Read<'_>> = keys
            .iter()
            .zip(&values)
            .map(|(key, value)| Read {
                key,
                value: value.as_ref(),
                version: Revision(3),
                expires_in: None,
                receipt: &receipt,
            })
            .collect();
        answer(format, Encoding::Text, &reads)
    }

    #[test]
    fn get_reports_every_key_and_exits_with_1_if_one_is_missing() {
        let some = [Some("one"), None, Some("three")];
        let json = shown(Format::Json, some);
        let found: Vec<_> = document(&json).as_array().unwrap().clone();
        assert_eq!(
            (found.len(), &found[1]["found"], &found[2]["value"]),
            (3, &json!(false), &json!("three"))
        );
        assert_eq!((json.err.as_str(), json.code), ("", 1));

        let table = shown(Format::Table, some);
        assert_eq!(text(&table), "key   value\na     one\nlong  three\n");
        assert!(table.err.contains("carriage return"), "{}", table.err);
        let value = shown(Format::Value, some);
        assert_eq!((text(&value), value.code), ("one\n\nthree\n", 1));
        assert_eq!(shown(Format::Jsonl, [Some("1"), Some("2"), Some("3")]).code, 0);
    }

    #[test]
    fn table_prints_large_and_multi_line_values_unchanged() {
        let large = "x".repeat(70_000);
        let table = shown(Format::Table, [Some("1\n2"), None, Some(&large)]);
        assert_eq!(text(&table), format!("key   value\na     1\n2\nlong  {large}\n"));
    }
}
