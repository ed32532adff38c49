//! A call of somebody else, in its wire form. A gateway or node that forwards calls need not know their meaning.

use annulus_proto::convert::{ConvertError, Header, IncrResult, header_of, mutation_of};
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call as Message;
use annulus_types::{Error, Receipt, Token};

use super::read::want_of;
use super::{Call, OpReport, receipt, settled_receipt, unfitting};
use crate::retry::Access;
use crate::routes::Want;

/// How a forwarded call may be repeated.
pub(crate) const READ: u8 = 0;
/// It gets an operation id here.
pub(crate) const WRITE: u8 = 1;
/// It has one of its sender's.
pub(crate) const NAMED: u8 = 2;

/// See the module. `KIND` is one of the above.
#[derive(Debug)]
pub(crate) struct Forwarded<const KIND: u8> {
    header: Header,
    op: Option<v1::OpId>,
    message: Message,
}

/// A forwarded call by its kind.
pub(crate) enum Sorted {
    Read(Forwarded<READ>),
    Write(Forwarded<WRITE>),
    Named(Forwarded<NAMED>),
}

impl Sorted {
    /// Reads what a call says of itself.
    pub(crate) fn from_wire(mut message: Message) -> Result<Self, Error> {
        let wire = message.header_mut().take();
        let is_mutation = matches!(
            message,
            Message::Put(_)
                | Message::Delete(_)
                | Message::Cas(_)
                | Message::Incr(_)
                | Message::Batch(_)
        );
        if !is_mutation {
            let header = header_of(wire.as_ref())?;
            return Ok(Self::Read(Forwarded { header, op: None, message }));
        }
        let (header, _) = mutation_of(wire.as_ref())?;
        Ok(match wire.and_then(|wire| wire.op) {
            None => Self::Write(Forwarded { header, op: None, message }),
            op => Self::Named(Forwarded { header, op, message }),
        })
    }
}

impl<const KIND: u8> Call for Forwarded<KIND> {
    type Output = (Answer, Receipt);
    const ACCESS: Access = match KIND {
        READ => Access::Read,
        WRITE => Access::Write,
        _ => Access::Named,
    };

    fn token(&self) -> Token {
        self.message.token()
    }

    fn want(&self, turn: usize) -> Want {
        match self.message {
            Message::Get(_) => want_of(&self.header.consistency, turn),
            _ => Want::Leader,
        }
    }

    fn header(&self, own: Header) -> Header {
        Header { cluster: own.cluster, table_version: own.table_version, ..self.header.clone() }
    }

    fn op(&self) -> Option<v1::OpId> {
        self.op
    }

    fn message(&self) -> Message {
        self.message.clone()
    }

    fn open(&self, answer: Answer, _attempts: u32) -> Result<Self::Output, ConvertError> {
        let told = answer.receipt().cloned();
        if told.is_none() {
            return Err(unfitting(&answer));
        }
        let receipt = receipt(told)?;
        Ok((answer, receipt))
    }

    fn settled(&self, report: &OpReport, _attempts: u32) -> Option<Self::Output> {
        let receipt = settled_receipt(report);
        let (told, version) = (Some((&receipt).into()), report.version.0);
        let answer = match &self.message {
            Message::Incr(_) => Answer::Counted(v1::IncrReply {
                receipt: told,
                result: v1::IncrResult::from(IncrResult::Done).into(),
                value: report.value?,
                version,
            }),
            Message::Batch(batch) => {
                let is_put = |kind: &i32| *kind == i32::from(v1::BatchKind::Put);
                let versions =
                    batch.kinds.iter().map(|kind| if is_put(kind) { version } else { 0 });
                Answer::BatchWritten(v1::BatchReply { receipt: told, versions: versions.collect() })
            }
            _ => Answer::Written(v1::WriteReply { receipt: told, version }),
        };
        Some((answer, receipt))
    }

    fn receipt((_, receipt): &Self::Output) -> &Receipt {
        receipt
    }
}
