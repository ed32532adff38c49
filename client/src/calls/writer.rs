//! Opens and closes writers, the client sessions by which a shard deduplicates retries. Both calls are always safe to
//! retry: a duplicate open leaves an idle writer, and closing a missing writer succeeds.

use annulus_proto::convert::{ConvertError, writer_of};
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call as Message;
use annulus_types::{Receipt, Revision, Token};

use super::{Call, receipt, unexpected_answer};

/// Opens a writer (client session) in the shard that owns a key hash.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OpenWriter {
    pub(crate) token: Token,
}

/// A newly opened writer. The receipt names its shard.
#[derive(Clone, Debug)]
pub(crate) struct Opened {
    pub(crate) writer: Revision,
    pub(crate) receipt: Receipt,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct CloseWriter {
    pub(crate) token: Token,
    pub(crate) writer: Revision,
}

impl Call for OpenWriter {
    type Output = Opened;

    fn message(&self) -> Message {
        let message = v1::OpenWriterRequest { header: None, token: self.token.0 };
        Message::OpenWriter(message)
    }

    fn decode(&self, answer: Answer, _attempts: u32) -> Result<Opened, ConvertError> {
        let Answer::WriterOpened(reply) = answer else { return Err(unexpected_answer(&answer)) };
        let writer = writer_of("writer", reply.writer)?;
        Ok(Opened { writer, receipt: receipt(reply.receipt)? })
    }

    fn receipt(output: &Opened) -> &Receipt {
        &output.receipt
    }
}

impl Call for CloseWriter {
    type Output = Receipt;

    fn message(&self) -> Message {
        let message =
            v1::CloseWriterRequest { header: None, token: self.token.0, writer: self.writer.0 };
        Message::CloseWriter(message)
    }

    fn decode(&self, answer: Answer, _attempts: u32) -> Result<Receipt, ConvertError> {
        let Answer::WriterClosed(reply) = answer else { return Err(unexpected_answer(&answer)) };
        receipt(reply.receipt)
    }

    fn receipt(output: &Receipt) -> &Receipt {
        output
    }
}
