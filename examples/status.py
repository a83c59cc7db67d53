"""Prints the status of a running cluster, from the coordinator's gRPC service `tina.v1.Status`.

    pip install grpcio grpcio-reflection
    python examples/status.py 127.0.0.1:7461 [--watch]

The message types come from server reflection, so there are no stubs to generate. proto/tina/v1/status.proto documents
their fields. The connection has neither TLS nor a token, which a coordinator accepts only on loopback.
"""

import argparse
import sys
from collections.abc import Iterator
from typing import Any

import grpc
from google.protobuf import descriptor_pool, json_format, message_factory
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

SERVICE = "tina.v1.Status"
TIMEOUT_SECONDS = 10
FINAL_PHASES = {"PHASE_DONE", "PHASE_FAILED", "PHASE_STOPPED"}

# A `tina.v1.RunStatus` in protobuf's JSON mapping, in which 64-bit integers are strings.
RunStatus = dict[str, Any]


def to_dict(message: Any) -> RunStatus:
    return json_format.MessageToDict(
        message, preserving_proto_field_name=True, always_print_fields_with_no_presence=True
    )


class StatusClient:
    def __init__(self, channel: grpc.Channel) -> None:
        self.channel = channel
        pool = descriptor_pool.DescriptorPool(ProtoReflectionDescriptorDatabase(channel))
        self.methods = pool.FindServiceByName(SERVICE).methods_by_name

    def get(self) -> RunStatus:
        return to_dict(self._call(self.channel.unary_unary, "GetStatus", TIMEOUT_SECONDS))

    def watch(self) -> Iterator[RunStatus]:
        """Yields the status every second and at every change of phase or step, until the run ends."""
        for message in self._call(self.channel.unary_stream, "WatchStatus", None):
            status = to_dict(message)
            yield status
            if status["phase"] in FINAL_PHASES:
                return

    def _call(self, make_stub: Any, name: str, timeout: float | None) -> Any:
        request_type = message_factory.GetMessageClass(self.methods[name].input_type)
        response_type = message_factory.GetMessageClass(self.methods[name].output_type)
        stub = make_stub(f"/{SERVICE}/{name}", request_type.SerializeToString, response_type.FromString)
        return stub(request_type(), timeout=timeout)


def show(status: RunStatus) -> None:
    phase = status["phase"].removeprefix("PHASE_").lower()
    print(f"step {status['step']}/{status['steps']}, {phase}, {status['remaining_seconds']:.0f} s left")
    for worker in status["workers"]:
        device = worker.get("device", {}).get("device", "")
        print(f"  {worker['worker_id']:<12} {device:<8} {worker['state']:<8} {worker['tokens_per_busy_second']:.0f} tokens/s")
    if status["evals"]:
        latest = status["evals"][-1]
        print(f"  accuracy {latest['accuracy']:.1%} at step {latest['step']}")
    sys.stdout.flush()


def main() -> None:
    parser = argparse.ArgumentParser(description="Print the status of a running cluster.")
    parser.add_argument("address", help="the coordinator's HOST:PORT")
    parser.add_argument("--watch", action="store_true", help="print updates until the run ends")
    args = parser.parse_args()
    try:
        with grpc.insecure_channel(args.address) as channel:
            client = StatusClient(channel)
            statuses = client.watch() if args.watch else [client.get()]
            for status in statuses:
                show(status)
    except grpc.RpcError as error:
        sys.exit(f"No status from {args.address}: {error.details()}")
    except KeyboardInterrupt:
        pass


if __name__ == "__main__":
    main()
