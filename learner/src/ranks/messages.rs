//! The wire format for jobs and replies ([`RankJob`],
//! [`RankReply`](tina_trainer::ranks::RankReply)). Messages are MessagePack, split into frames, and
//! only the same release can decode them.

use std::{borrow::Cow, io, mem};

use serde::{Deserialize, Serialize};
use tina_base::digest::Digest;
use tina_model::{Adapter, Decoder, LoraConfig, ModelError, WorkerAdapter};
use tina_net::adapters::MAX_ADAPTER_BYTES;
use tina_proto::v1::RankFrame;
use tina_trainer::ranks::RankJob;

/// A job on the wire.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SentJob<'a> {
    /// The job's adapter. It is omitted if the rank has it from an earlier job.
    #[serde(borrow)]
    pub(super) adapter: Option<SentAdapter<'a>>,
    pub(super) job: Cow<'a, RankJob>,
}

/// An adapter's weights with its [`LoraConfig`], because a teacher's may differ from the run's.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct SentAdapter<'a> {
    rank: usize,
    alpha: f32,
    dropout: f32,
    rslora: bool,
    target_modules: Vec<String>,
    #[serde(borrow)]
    pub(super) weights: SentWeights<'a>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum SentWeights<'a> {
    File(#[serde(with = "serde_bytes")] &'a [u8]),
    /// The rank borrows the adapter from the worker in its process, or else asks for the file.
    Digest(Digest),
}

impl<'a> SentAdapter<'a> {
    pub(super) fn new(lora: &LoraConfig, weights: SentWeights<'a>) -> Self {
        let modules = lora.target_modules.iter();
        Self {
            rank: lora.rank,
            alpha: lora.alpha,
            dropout: lora.dropout,
            rslora: lora.rslora,
            target_modules: modules.map(ToString::to_string).collect(),
            weights,
        }
    }

    /// Validates the settings and the weights, and loads the adapter on the decoder's device.
    /// Returns `None` if only a digest was sent, and `worker` doesn't have that adapter.
    pub(super) fn load(
        &self,
        decoder: &Decoder,
        worker: &WorkerAdapter,
    ) -> Result<Option<Adapter>, ModelError> {
        let modules = self.target_modules.iter().map(|name| name.parse());
        let lora = LoraConfig {
            rank: self.rank,
            alpha: self.alpha,
            dropout: self.dropout,
            rslora: self.rslora,
            target_modules: modules.collect::<Result<_, _>>()?,
        };
        match &self.weights {
            SentWeights::File(file) => {
                Adapter::from_safetensors(file, &lora, decoder.config(), decoder.device()).map(Some)
            }
            // The digest doesn't cover the settings, such as the scale.
            SentWeights::Digest(digest) => Ok(worker
                .get(digest)
                .filter(|adapter| *adapter.config() == lora)),
        }
    }
}

const FRAME_BYTES: usize = 1 << 20;
/// The maximum size of a message. It is twice the size of the largest adapter, which leaves room
/// for a job's micro-batches.
const MAX_MESSAGE_BYTES: u64 = 2 * MAX_ADAPTER_BYTES;

/// A job or a reply can't be read from its frames.
#[derive(Debug, thiserror::Error)]
pub(super) enum MessageError {
    #[error("a message exceeds {MAX_MESSAGE_BYTES} bytes")]
    TooLarge,
    #[error("can't decode a message ({0}): use the same build for all ranks")]
    Decode(#[from] rmp_serde::decode::Error),
}

pub(super) fn encode(message: &impl Serialize) -> Vec<u8> {
    // Encoding only fails for types that MessagePack lacks, and jobs and replies contain none.
    rmp_serde::to_vec(message).unwrap_or_default()
}

pub(super) fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, MessageError> {
    Ok(rmp_serde::from_slice(bytes)?)
}

/// Encodes a message straight into frames, and passes each to `send` as soon as it is full. It stops
/// at the first error of `send`.
pub(super) fn send_frames(
    message: &impl Serialize,
    send: &mut dyn FnMut(RankFrame) -> io::Result<()>,
) -> io::Result<()> {
    let mut writer = FrameWriter {
        data: Vec::new(),
        send,
    };
    rmp_serde::encode::write(&mut writer, message).map_err(io::Error::other)?;
    (writer.send)(RankFrame {
        data: writer.data,
        is_last: true,
    })
}

struct FrameWriter<'a> {
    data: Vec<u8>,
    send: &'a mut dyn FnMut(RankFrame) -> io::Result<()>,
}

impl io::Write for FrameWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.data.len() == FRAME_BYTES {
            (self.send)(RankFrame {
                data: mem::take(&mut self.data),
                is_last: false,
            })?;
        }
        let count = bytes.len().min(FRAME_BYTES - self.data.len());
        self.data.extend_from_slice(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reassembles messages from a stream of frames.
#[derive(Default)]
pub(super) struct FrameReader {
    message: Vec<u8>,
    /// The size of the largest message so far. Each step's gradient or adapter is about as large.
    largest: usize,
}

impl FrameReader {
    /// Adds a frame. Returns the whole message if this frame was its last, and `None` otherwise.
    pub(super) fn push(&mut self, frame: &RankFrame) -> Result<Option<Vec<u8>>, MessageError> {
        if (self.message.len() + frame.data.len()) as u64 > MAX_MESSAGE_BYTES {
            return Err(MessageError::TooLarge);
        }
        if self.message.is_empty() && !frame.is_last {
            self.message.reserve_exact(self.largest + FRAME_BYTES);
        }
        self.message.extend_from_slice(&frame.data);
        self.largest = self.largest.max(self.message.len());
        Ok(frame.is_last.then(|| mem::take(&mut self.message)))
    }
}

#[cfg(test)]
mod tests {
    use tina_trainer::ranks::{Node, NodeSum};

    use super::*;

    #[test]
    fn a_job_arrives_as_it_was_given() {
        let bytes = super::super::trial::job();
        let SentJob { adapter, job } = decode(&bytes).unwrap();
        assert_eq!(adapter.unwrap().weights, SentWeights::File(&[1; 16]));
        assert_eq!(
            format!("{job:?}"),
            format!("{:?}", super::super::trial::two_passes())
        );
        assert!(decode::<SentJob<'_>>(&bytes[..bytes.len() - 1]).is_err());
    }

    #[test]
    fn an_adapter_that_does_not_match_its_settings_is_rejected() {
        let trainer = crate::testing::trainer(crate::testing::settings()).trainer;
        let file = trainer.adapter_file().unwrap();
        let load = |spoil: fn(&mut SentAdapter<'_>)| {
            let mut sent = SentAdapter::new(trainer.adapter().config(), SentWeights::File(&file));
            spoil(&mut sent);
            sent.load(trainer.decoder(), &WorkerAdapter::default())
                .map(Option::unwrap)
        };
        assert_eq!(load(|_| {}).unwrap().config(), trainer.adapter().config());
        assert!(load(|sent| sent.rank = 5).is_err());
        assert!(load(|sent| sent.rank = usize::MAX).is_err());
        assert!(load(|sent| sent.alpha = f32::NAN).is_err());
        assert!(load(|sent| sent.target_modules.truncate(1)).is_err());
        assert!(load(|sent| sent.target_modules[0] = "lm_head".to_owned()).is_err());
        assert!(load(|sent| sent.weights = SentWeights::File(&[1; 16])).is_err());
    }

    #[test]
    fn a_large_message_arrives_whole() {
        let bytes: Vec<u8> = (0..2 * FRAME_BYTES + 5).map(|i| (i % 251) as u8).collect();
        let message = encode(&SentWeights::File(&bytes));
        let mut frames = Vec::new();
        let sent = send_frames(&SentWeights::File(&bytes), &mut |frame| {
            frames.push(frame);
            Ok(())
        });
        sent.unwrap();
        assert_eq!(frames.len(), 3);
        let mut reader = FrameReader::default();
        for _ in 0..2 {
            assert_eq!(reader.push(&frames[0]).unwrap(), None);
            assert_eq!(reader.push(&frames[1]).unwrap(), None);
            assert_eq!(reader.push(&frames[2]).unwrap(), Some(message.clone()));
        }
    }

    #[test]
    fn a_gradient_arrives_to_the_bit_and_a_partial_value_is_rejected() {
        let node = Node { start: 0, end: 1 };
        let values = [1.5, -0.0, f32::NAN];
        let sent = NodeSum {
            node,
            outcomes: Vec::new(),
            gradient: values.to_vec(),
        };
        let received: NodeSum = decode(&encode(&sent)).unwrap();
        let bits: Vec<u32> = received.gradient.into_iter().map(f32::to_bits).collect();
        assert_eq!(bits, values.map(f32::to_bits));

        let with_bytes =
            |bytes: &[u8]| encode(&(node, &sent.outcomes, serde_bytes::Bytes::new(bytes)));
        assert!(decode::<NodeSum>(&with_bytes(&[0; 12])).is_ok());
        assert!(decode::<NodeSum>(&with_bytes(&[0; 11])).is_err());
    }
}
