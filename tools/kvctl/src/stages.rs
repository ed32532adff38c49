//! `--explain`: adds the stage times of a command's requests to its output.

use annulus_client::{Error, Explanation};
use annulus_runtime::UNOPTIMISED_NOTE;
use annulus_text::units::counted;
use serde::Serialize;

use crate::cli::Action;
use crate::context::Context;
use crate::output::{Answer, Format, Table, json_line, numbers, or_dash, words};

#[derive(Debug, Serialize)]
struct CallView {
    operation: &'static str,
    took_us: u128,
    attempts: u32,
    stages: Vec<StageView>,
    /// Why the stages of the executing node are missing.
    #[serde(skip_serializing_if = "Option::is_none")]
    missing: Option<&'static str>,
    /// Says that the build is unoptimised.
    #[serde(skip_serializing_if = "Option::is_none")]
    note: Option<&'static str>,
}

#[derive(Debug, Serialize)]
struct StageView {
    name: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    node: Option<u32>,
    took_us: u128,
}

impl From<Explanation> for CallView {
    fn from(call: Explanation) -> Self {
        let Explanation { operation, took, attempts, stages, missing, .. } = call;
        let stages = stages.into_iter().map(|stage| StageView {
            name: stage.name,
            node: stage.node.map(|node| node.0),
            took_us: stage.took.as_micros(),
        });
        let (took_us, stages) = (took.as_micros(), stages.collect());
        Self { operation, took_us, attempts, stages, missing, note: UNOPTIMISED_NOTE }
    }
}

/// Rejects `--explain` for a command that makes no key-value request, or any number of them.
pub fn check(action: &Action) -> Result<(), Error> {
    match action {
        Action::Get(_)
        | Action::Put(_)
        | Action::Incr(_)
        | Action::Append(_)
        | Action::Expire(_)
        | Action::Persist(_)
        | Action::Batch(_)
        | Action::Txn(_) => Ok(()),
        Action::Delete(args) if args.key.is_some() => Ok(()),
        _ => Err(Error::bad_request(
            "explain",
            "--explain works only with get, put, delete of one key, incr, append, expire, persist, batch and txn",
        )),
    }
}

/// Adds the stage times to `answer`, if they were requested.
pub fn add(context: &Context, action: &Action, answer: Answer) -> Answer {
    let Some(explainer) = &context.explainer else { return answer };
    let calls: Vec<CallView> = explainer.take().into_iter().map(Into::into).collect();
    let is_json = matches!(context.format, Format::Json | Format::Jsonl);
    let is_apart = context.format == Format::Value
        || matches!(action, Action::Get(args) if args.raw || is_json && args.keys.len() > 1);
    render(answer, &calls, is_json, is_apart)
}

/// With `is_apart`, standard output has no room for the times, and they go to standard error.
fn render(mut answer: Answer, calls: &[CallView], is_json: bool, is_apart: bool) -> Answer {
    let text = if is_json {
        format!("\"explain\":{}}}\n", json_line(calls).trim_end())
    } else {
        calls.iter().map(table).collect()
    };
    match (is_json, is_apart) {
        (false, false) => answer.out.extend(text.bytes()),
        (false, true) => answer.err.push_str(&text),
        (true, true) => answer.err.push_str(&format!("{{{text}")),
        // The output is one object: the result, or else the description of a failed condition.
        (true, false) => {
            if let Some(open) = answer.out.strip_suffix(b"}\n") {
                answer.out = [open, b",", text.as_bytes()].concat();
            } else if let Some(open) = answer.err.strip_suffix("}\n") {
                answer.err = format!("{open},{text}");
            }
        }
    }
    answer
}

fn table(call: &CallView) -> String {
    let stages = Table::of(
        &call.stages,
        [
            (words("stage"), |stage| stage.name.to_owned()),
            (numbers("node"), |stage| or_dash(stage.node)),
            (numbers("time"), |stage| millis(stage.took_us)),
        ],
    );
    let CallView { operation, took_us, attempts, missing, note, .. } = call;
    let (took, attempts) = (millis(*took_us), counted((*attempts).into(), "attempt"));
    let missing = missing.map(|why| format!("the executing node's stages are missing: {why}\n"));
    let missing = missing.unwrap_or_default();
    let note = note.map(|note| format!("{note}\n")).unwrap_or_default();
    format!("\n{operation} took {took} in {attempts}\n{stages}{missing}{note}")
}

fn millis(us: u128) -> String {
    format!("{}.{:03} ms", us / 1_000, us % 1_000)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{document, text};

    fn rendered(out: &str, is_json: bool, is_apart: bool) -> Answer {
        let stages = vec![
            StageView { name: "network", node: None, took_us: 80 },
            StageView { name: "forward", node: Some(3), took_us: 2_005 },
        ];
        let missing = Some("it is old");
        let call =
            CallView { operation: "put", took_us: 2_085, attempts: 1, stages, missing, note: None };
        render(Answer::text(out.to_owned()), &[call], is_json, is_apart)
    }

    #[test]
    fn table_follows_the_result_and_never_mixes_with_a_bare_value() {
        let table = "
put took 2.085 ms in 1 attempt
stage    node      time
network     -  0.080 ms
forward     3  2.005 ms
the executing node's stages are missing: it is old
";
        assert_eq!(text(&rendered("version 4\n", false, false)), format!("version 4\n{table}"));
        let apart = rendered("4\n", false, true);
        assert_eq!((&apart.out[..], &*apart.err), (&b"4\n"[..], table));
    }

    #[test]
    fn json_gains_a_field_or_a_document_on_stderr() {
        let stages = json!([
            {"name": "network", "took_us": 80},
            {"name": "forward", "node": 3, "took_us": 2_005},
        ]);
        let calls = json!([
            {"operation": "put", "took_us": 2_085, "attempts": 1, "stages": stages, "missing": "it is old"},
        ]);
        let joined = rendered("{\"key\":\"k\"}\n", true, false);
        assert_eq!(document(&joined), json!({"key": "k", "explain": calls}));
        let apart = rendered("{\"raw\":1}\n", true, true);
        assert_eq!(document(&apart), json!({"raw": 1}));
        let err: serde_json::Value = serde_json::from_str(&apart.err).unwrap();
        assert_eq!(err, json!({"explain": calls}));
    }

    #[test]
    fn commands_with_any_number_of_requests_are_rejected() {
        for (line, is_allowed) in
            [("delete k", true), ("delete --all", false), ("scan", false), ("explain key k", false)]
        {
            let line = format!("kvctl {line} --explain");
            let cli = crate::cli::parse(&line.split(' ').map(Into::into).collect::<Vec<_>>());
            assert_eq!(check(&cli.unwrap().action).is_ok(), is_allowed, "{line}");
        }
    }
}
