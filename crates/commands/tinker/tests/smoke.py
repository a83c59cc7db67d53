"""The SDK alone against `tina tinker`: TINKER_BASE_URL and TINKER_API_KEY name the server, the argument its model."""

import json
import math
import pickle
import sys
import urllib.request

import tinker
from tinker import types

service = tinker.ServiceClient()
client = service.create_lora_training_client(base_model=sys.argv[1], rank=8, seed=1, train_unembed=False).result()
tokens = [11, 22, 33, 44, 55, 66, 77, 88]
datum = types.Datum(
    model_input=types.ModelInput.from_ints(tokens[:-1]),
    loss_fn_inputs={"target_tokens": tokens[1:], "weights": [0.0] + [1.0] * (len(tokens) - 2)},
)


def logprobs(output):
    return [float(value) for value in output.loss_fn_outputs[0]["logprobs"].data]


# One datum, trained five times: its loss falls.
losses = []
for _ in range(5):
    done = client.forward_backward([datum], "cross_entropy")
    client.optim_step(types.AdamParams(learning_rate=1e-3)).result()
    losses.append(done.result().metrics["loss:sum"])
assert all(a > b for a, b in zip(losses, losses[1:])), losses

# Log-probs sampled, computed again, and from `forward` are the same bits.
sampler = client.save_weights_and_get_sampling_client(name="smoke").result()
params = types.SamplingParams(max_tokens=12, temperature=1.0, seed=7, stop=[])
sampled = sampler.sample(types.ModelInput.from_ints(tokens), num_samples=2, sampling_params=params).result()
for sequence in sampled.sequences:
    assert len(sequence.tokens) == 12 and sequence.stop_reason == "length", sequence
    whole = tokens + list(sequence.tokens)
    again = sampler.compute_logprobs(types.ModelInput.from_ints(whole)).result()
    assert again[0] is None or math.isnan(again[0]), again[0]
    assert again[len(tokens) :] == list(sequence.logprobs), (again, sequence.logprobs)
    inputs = {"target_tokens": whole[1:], "weights": [1.0] * (len(whole) - 1)}
    whole = types.Datum(model_input=types.ModelInput.from_ints(whole[:-1]), loss_fn_inputs=inputs)
    forward = client.forward([whole], "cross_entropy").result()
    assert logprobs(forward)[len(tokens) - 1 :] == list(sequence.logprobs)

# A sampler that another process was handed numbers its calls by itself.
clone = pickle.loads(pickle.dumps(sampler))
again = clone.sample(types.ModelInput.from_ints(tokens), num_samples=2, sampling_params=params).result()
assert [one.tokens for one in again.sequences] == [one.tokens for one in sampled.sequences]

# `forward` left no gradient: a step changes nothing.
before = client.forward([datum], "cross_entropy").result()
client.optim_step(types.AdamParams(learning_rate=1.0)).result()
assert logprobs(client.forward([datum], "cross_entropy").result()) == logprobs(before)

# A checkpoint goes on where it was left, in a session of its own.
path = client.save_state("smoke", overwrite=True).result().path
resumed = tinker.ServiceClient().create_training_client_from_state_with_optimizer(path).result()
for each in (client, resumed):
    each.forward_backward([datum], "cross_entropy").result()
    each.optim_step(types.AdamParams(learning_rate=1e-3)).result()
assert logprobs(client.forward([datum], "cross_entropy").result()) == logprobs(
    resumed.forward([datum], "cross_entropy").result()
)
# A checkpoint is downloaded in PEFT's format, from addresses that need no key.
path = client.save_weights_external("smoke").result().path
urls = tinker.RestClient().get_external_weights_urls(path).result().urls
files = {name: urllib.request.urlopen(url).read() for name, url in urls.items()}
assert json.loads(files["adapter_config.json"])["r"] == 8 and len(files["adapter_model.safetensors"]) > 1_000_000

print("the Tinker SDK", tinker.__version__, "is served: losses", [round(loss, 2) for loss in losses])
