//! The `Adapters` gRPC service, used for weight sync. An adapter is uploaded to `run.store` before
//! the learner gets its reply, so workers can download it from there as soon as it is announced.

use std::time::Duration;

use tina_net::adapters::AdapterStore;
use tina_proto::v1::{AdapterChunk, AdapterRequest, PublishReply, adapters_server};
use tokio::time::timeout;
use tonic::{Request, Response, Status, Streaming};

use super::Service;

/// Returns how long the learner waits for the upload of an adapter of this size. After a timeout,
/// workers fetch the adapter from the coordinator instead.
fn upload_timeout(bytes: usize) -> Duration {
    const MIB: u64 = 1 << 20;
    Duration::from_secs(20 + bytes as u64 / (2 * MIB))
}

#[tonic::async_trait]
impl adapters_server::Adapters for Service {
    type FetchStream = <AdapterStore as adapters_server::Adapters>::FetchStream;

    async fn fetch(
        &self,
        request: Request<AdapterRequest>,
    ) -> Result<Response<Self::FetchStream>, Status> {
        self.0.adapters.fetch(request).await
    }

    async fn publish(
        &self,
        request: Request<Streaming<AdapterChunk>>,
    ) -> Result<Response<PublishReply>, Status> {
        let reply = self.0.adapters.publish(request).await?.into_inner();
        if let (Some(store), Some(version)) = (&self.0.store, &reply.version)
            && let Some(bytes) = self.0.adapters.get(&version.digest)
        {
            let published = timeout(
                upload_timeout(bytes.len()),
                store.publish(&version.digest, &bytes),
            )
            .await;
            if !matches!(published, Ok(Ok(()))) {
                tracing::info!(version = %version.short(), "the adapter could not be uploaded to \
                    run.store: {published:?}");
            }
        }
        Ok(Response::new(reply))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_adapter_of_the_paper_can_be_uploaded_at_two_megabytes_per_second() {
        assert!(upload_timeout(148_000_000) > Duration::from_secs(74));
    }
}
