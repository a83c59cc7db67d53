//! Tests the NCCL transport within one process, with a mock backend or the emulated NCCL.

use std::{
    assert_matches,
    sync::{
        Condvar, Mutex,
        atomic::{AtomicU32, Ordering},
    },
};

use tina_gpu_emulator::with_gpu_where;

use super::*;

/// Records the data sent on each link. A receiver blocks until its data is there.
#[derive(Default)]
struct Wire {
    sent: Mutex<Vec<(Vec<u8>, Vec<u8>)>>,
    arrived: Condvar,
    names: AtomicU32,
}

struct End {
    wire: Arc<Wire>,
    /// If true, the first received byte is corrupted.
    noisy: bool,
}

impl NcclBackend for End {
    fn get_unique_id(&mut self) -> Result<Vec<u8>, NcclError> {
        let name = self.wire.names.fetch_add(1, Ordering::SeqCst) as u8;
        Ok(vec![name; UNIQUE_ID_BYTES])
    }

    fn transfer(
        &mut self,
        link: &[u8],
        side: Side,
        mut bytes: Vec<u8>,
        _: IsAbandoned<'_>,
    ) -> Result<Vec<u8>, NcclError> {
        let mut sent = self.wire.sent.lock().unwrap();
        if side == Side::Sends {
            sent.push((link.to_vec(), bytes.clone()));
            self.wire.arrived.notify_all();
            return Ok(bytes);
        }
        loop {
            if let Some((_, content)) = sent.iter().find(|(name, _)| name == link) {
                bytes.copy_from_slice(content);
                bytes[0] ^= u8::from(self.noisy);
                return Ok(bytes);
            }
            sent = self.wire.arrived.wait(sent).unwrap();
        }
    }
}

fn end(wire: &Arc<Wire>, noisy: bool) -> NcclTransport {
    let wire = wire.clone();
    let open: Open = Box::new(move || Ok(Box::new(End { wire, noisy })));
    NcclTransport {
        deadline: Duration::from_secs(60),
        thread: Arc::new(Thread::Unused(open).into()),
    }
}

/// Returns false once a failure has disabled the transport.
fn are_on(links: &NcclTransport) -> bool {
    // A held lock means that a transfer is in progress, so the transport is enabled.
    let thread = links.thread.try_lock();
    thread.map_or(true, |thread| !matches!(*thread, Thread::Off))
}

const CONTENT: &[u8] = b"an adapter";

async fn receive(links: &NcclTransport, link: &[u8]) -> Result<Vec<u8>, NcclError> {
    let bytes = CONTENT.len() as u64;
    links.receive(link, bytes, &sha256(CONTENT)).await
}

#[tokio::test]
async fn each_link_has_a_name_of_its_own_and_brings_what_is_sent_by_it() {
    let wire = Arc::default();
    let [learner, one, two] = [(); 3].map(|()| end(&wire, false));
    let names = [one.unique_id().await, two.unique_id().await];
    assert!(names[0] != names[1] && names.iter().all(|name| name.len() == UNIQUE_ID_BYTES));
    let send = async {
        for name in &names {
            learner.send(name, CONTENT.to_vec()).await.unwrap();
        }
    };
    let (one, two, ()) = tokio::join!(receive(&one, &names[0]), receive(&two, &names[1]), send);
    assert_eq!(
        (one.unwrap(), two.unwrap()),
        (CONTENT.into(), CONTENT.into())
    );
}

#[tokio::test]
async fn a_receive_timeout_disables_gpu_links() {
    let wire = Arc::default();
    let mut worker = end(&wire, false);
    worker.deadline = Duration::from_millis(300);
    let link = vec![7; UNIQUE_ID_BYTES];
    assert!(
        receive(&worker, &link)
            .await
            .unwrap_err()
            .to_string()
            .contains("timed out after")
    );
    // The transport stays disabled even though a transfer would now succeed.
    end(&wire, false)
        .send(&link, CONTENT.to_vec())
        .await
        .unwrap();
    assert!(
        receive(&worker, &link)
            .await
            .unwrap_err()
            .to_string()
            .contains("is disabled")
    );
    assert!(!are_on(&worker) && worker.unique_id().await.is_empty());
}

#[tokio::test]
async fn other_bytes_than_were_announced_are_not_believed() {
    let wire = Arc::default();
    let (learner, worker) = (end(&wire, false), end(&wire, true));
    let link = worker.unique_id().await;
    learner.send(&link, CONTENT.to_vec()).await.unwrap();
    assert!(
        receive(&worker, &link)
            .await
            .unwrap_err()
            .to_string()
            .contains("SHA-256")
    );
}

#[tokio::test]
async fn an_invalid_link_id_or_size_is_rejected_without_disabling_links() {
    let links = end(&Arc::default(), false);
    assert!(receive(&links, &[1; 5]).await.is_err());
    let link = vec![1; UNIQUE_ID_BYTES];
    for bytes in [0, MAX_ADAPTER_BYTES + 1] {
        assert!(links.receive(&link, bytes, &[0; 32]).await.is_err());
    }
    assert!(links.send(&link, Vec::new()).await.is_err());
    assert!(are_on(&links));
}

#[tokio::test]
async fn a_device_that_is_no_gpu_has_no_links() {
    assert!(
        NcclTransport::on_device(tina_base::device::DeviceName::Cpu)
            .unique_id()
            .await
            .is_empty()
    );
}

#[tokio::test]
async fn a_file_that_nobody_waits_for_any_more_turns_links_off() {
    let links = end(&Arc::default(), false);
    assert!(!links.unique_id().await.is_empty() && are_on(&links));
    let link = vec![9; UNIQUE_ID_BYTES];
    let waiting = links.receive(&link, 10, &[0; 32]);
    assert!(timeout(Duration::from_millis(20), waiting).await.is_err());
    assert!(!are_on(&links));
}

/// Waits until the emulated NCCL has `count` communicators that haven't been aborted.
#[allow(unsafe_code, reason = "calls the emulator")]
async fn wait_for_communicators(count: usize) {
    // SAFETY: the library is the emulator, which has no initialization routine.
    let library = unsafe { libloading::Library::new(nccl_library::NAME) }.unwrap();
    // SAFETY: the emulator exports the function with this signature.
    let alive =
        unsafe { library.get::<extern "C" fn() -> usize>("tinaNcclCommunicators") }.unwrap();
    let reached = async {
        while alive() != count {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(Duration::from_secs(60), reached).await.unwrap();
}

/// The emulator also reports a fault if a buffer is freed before its transfer is aborted.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_transfer_that_times_out_is_aborted_on_either_side() -> Result<(), String> {
    with_gpu_where(&[(INTERFACE_VARIABLE, "lo")], || {
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let mut learner = NcclTransport::on_device(DeviceName::Cuda(0));
            let mut worker = NcclTransport::on_device(DeviceName::Cuda(0));
            let link = worker.unique_id().await;
            let (sent, received) = tokio::join!(
                learner.send(&link, CONTENT.to_vec()),
                receive(&worker, &link)
            );
            sent.unwrap();
            assert_eq!(received.unwrap(), CONTENT);
            wait_for_communicators(2).await;

            learner.deadline = Duration::from_millis(100);
            let sent = learner.send(&link, CONTENT.to_vec()).await;
            assert_matches!(sent, Err(NcclError::TimedOut(_)));
            wait_for_communicators(1).await;

            worker.deadline = learner.deadline;
            let received = receive(&worker, &link).await;
            assert_matches!(received, Err(NcclError::TimedOut(_)));
            wait_for_communicators(0).await;
        });
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_cancelled_wait_for_the_peer_to_join_is_aborted() -> Result<(), String> {
    with_gpu_where(&[(INTERFACE_VARIABLE, "lo")], || {
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let worker = NcclTransport::on_device(DeviceName::Cuda(0));
            let link = worker.unique_id().await;
            let receiving = tokio::spawn(async move { receive(&worker, &link).await });
            wait_for_communicators(1).await;

            receiving.abort();
            wait_for_communicators(0).await;
        });
    })
}
