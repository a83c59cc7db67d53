//! The wire format for jobs and replies ([`RankJob`],
//! [`RankReply`](tina_trainer::ranks::RankReply)). Messages are MessagePack, split into frames, and
//! only the same release can decode them.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};
use serde_bytes::Bytes;
use tina_model::{Adapter, Decoder, LoraConfig, ModelError};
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

/// An adapter's file with its [`LoraConfig`], because a teacher's may differ from the run's.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct SentAdapter<'a> {
    rank: usize,
    alpha: f32,
    dropout: f32,
    rslora: bool,
    target_modules: Vec<String>,
    #[serde(borrow)]
    file: &'a Bytes,
}

impl<'a> SentAdapter<'a> {
    pub(super) fn new(lora: &LoraConfig, file: &'a [u8]) -> Self {
        let modules = lora.target_modules.iter();
        Self {
            rank: lora.rank,
            alpha: lora.alpha,
            dropout: lora.dropout,
            rslora: lora.rslora,
            target_modules: modules.map(ToString::to_string).collect(),
            file: Bytes::new(file),
        }
    }

    /// Validates the settings and the weights, and loads the adapter on the decoder's device.
    pub(super) fn load(&self, decoder: &Decoder) -> Result<Adapter, ModelError> {
        let modules = self.target_modules.iter().map(|name| name.parse());
        let lora = LoraConfig {
            rank: self.rank,
            alpha: self.alpha,
            dropout: self.dropout,
            rslora: self.rslora,
            target_modules: modules.collect::<Result<_, _>>()?,
        };
        Adapter::from_safetensors(self.file, &lora, decoder.config(), decoder.device())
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

/// Cuts an encoded message into frames.
pub(super) fn frames(message: &[u8]) -> impl Iterator<Item = RankFrame> {
    let count = message.len().div_ceil(FRAME_BYTES);
    let chunks = message.chunks(FRAME_BYTES).enumerate();
    chunks.map(move |(index, data)| RankFrame {
        data: data.to_vec(),
        is_last: index + 1 == count,
    })
}

/// Reassembles messages from a stream of frames.
#[derive(Default)]
pub(super) struct FrameReader {
    message: Vec<u8>,
}

impl FrameReader {
    /// Adds a frame. Returns the whole message if this frame was its last, and `None` otherwise.
    pub(super) fn push(&mut self, frame: &RankFrame) -> Result<Option<Vec<u8>>, MessageError> {
        if (self.message.len() + frame.data.len()) as u64 > MAX_MESSAGE_BYTES {
            return Err(MessageError::TooLarge);
        }
        self.message.extend_from_slice(&frame.data);
        Ok(frame.is_last.then(|| std::mem::take(&mut self.message)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_arrives_as_it_was_given() {
        let bytes = super::super::trial::job();
        let SentJob { adapter, job } = decode(&bytes).unwrap();
        assert_eq!(adapter.unwrap().file, Bytes::new(&[1; 16]));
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
            let mut sent = SentAdapter::new(trainer.adapter().config(), &file);
            spoil(&mut sent);
            sent.load(trainer.decoder())
        };
        assert_eq!(load(|_| {}).unwrap().config(), trainer.adapter().config());
        assert!(load(|sent| sent.rank = 5).is_err());
        assert!(load(|sent| sent.rank = usize::MAX).is_err());
        assert!(load(|sent| sent.alpha = f32::NAN).is_err());
        assert!(load(|sent| sent.target_modules.truncate(1)).is_err());
        assert!(load(|sent| sent.target_modules[0] = "lm_head".to_owned()).is_err());
        assert!(load(|sent| sent.file = Bytes::new(&[1; 16])).is_err());
    }

    #[test]
    fn a_large_message_arrives_whole() {
        let message: Vec<u8> = (0..2 * FRAME_BYTES + 5).map(|i| (i % 251) as u8).collect();
        let frames: Vec<_> = frames(&message).collect();
        assert_eq!(frames.len(), 3);
        let mut reader = FrameReader::default();
        for _ in 0..2 {
            assert_eq!(reader.push(&frames[0]).unwrap(), None);
            assert_eq!(reader.push(&frames[1]).unwrap(), None);
            assert_eq!(reader.push(&frames[2]).unwrap(), Some(message.clone()));
        }
    }
}
