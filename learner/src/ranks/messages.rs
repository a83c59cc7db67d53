//! The wire format for jobs and replies ([`RankJob`],
//! [`RankReply`](tina_trainer::ranks::RankReply)). Messages are MessagePack, split into frames, and
//! only the same release can decode them.

use serde::{Deserialize, Serialize};
use serde_bytes::Bytes;
use tina_net::adapters::MAX_ADAPTER_BYTES;
use tina_proto::v1::RankFrame;
use tina_trainer::ranks::RankJob;

/// A job on the wire. The adapter file is omitted if the rank has it from its previous job.
pub(super) type SentJob<'a> = (Option<&'a Bytes>, RankJob);

const FRAME_BYTES: usize = 1 << 20;
/// The maximum size of a message. It is twice the size of the largest adapter, which leaves room
/// for a job's micro-batches.
const MAX_MESSAGE_BYTES: u64 = 2 * MAX_ADAPTER_BYTES;

pub(super) fn encode(message: &impl Serialize) -> Vec<u8> {
    // Encoding only fails for types that MessagePack lacks, and jobs and replies contain none.
    rmp_serde::to_vec(message).unwrap_or_default()
}

pub(super) fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, String> {
    rmp_serde::from_slice(bytes).map_err(|error| {
        format!("can't decode a message ({error}): use the same build for all ranks")
    })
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
    pub(super) fn push(&mut self, frame: &RankFrame) -> Result<Option<Vec<u8>>, String> {
        if (self.message.len() + frame.data.len()) as u64 > MAX_MESSAGE_BYTES {
            return Err(format!("a message exceeds {MAX_MESSAGE_BYTES} bytes"));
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
        let (adapter, job): SentJob<'_> = decode(&bytes).unwrap();
        assert_eq!(adapter, Some(Bytes::new(&[1; 16])));
        assert_eq!(
            format!("{job:?}"),
            format!("{:?}", super::super::trial::two_passes())
        );
        assert!(decode::<SentJob<'_>>(&bytes[..bytes.len() - 1]).is_err());
    }

    #[test]
    fn a_large_message_arrives_whole() {
        let message: Vec<u8> = (0..2 * FRAME_BYTES + 5).map(|i| (i % 251) as u8).collect();
        let frames: Vec<_> = frames(&message).collect();
        assert_eq!(frames.len(), 3);
        let mut reader = FrameReader::default();
        for _ in 0..2 {
            assert_eq!(reader.push(&frames[0]), Ok(None));
            assert_eq!(reader.push(&frames[1]), Ok(None));
            assert_eq!(reader.push(&frames[2]), Ok(Some(message.clone())));
        }
    }
}
