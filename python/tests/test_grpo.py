import asyncio
import datetime
import json
import statistics
import threading
from pathlib import Path

import pytest

from tina_rl import GRPOTrainer, TinaError, TrainerCallback, UnsupportedError

WEIGHTS = "adapter_model.safetensors"


def logged(trainer, name):
    return [entry[name] for entry in trainer.state.log_history if name in entry]


def saved_adapter(trainer, folder):
    trainer.save_model(folder)
    return (Path(folder) / WEIGHTS).read_bytes()


def test_training_raises_the_reward(grpo):
    trainer = grpo(max_steps=30, per_device_train_batch_size=32, num_generations=16, learning_rate=3e-2)
    output = trainer.train()
    rewards = logged(trainer, "reward")
    assert output.global_step == len(rewards) == 30
    assert statistics.fmean(rewards[-5:]) > statistics.fmean(rewards[:5]) + 2
    assert trainer.status()["step"] == 30


def test_reward_functions_get_a_whole_step_on_the_main_thread(grpo):
    prompt = [{"role": "user", "content": "the same for all rows"}]
    rows = [{"prompt": prompt, "completion": "x", "day": datetime.date(2020, 1, day)} for day in (1, 2, 3, 4)]
    calls = []

    def record(**arguments):
        assert threading.current_thread() is threading.main_thread()
        calls.append({**arguments, "step": arguments["trainer_state"].global_step})
        arguments["log_metric"]("own", 0.5)
        return [len(ids) for ids in arguments["completion_ids"]]

    trainer = grpo(record, rows, max_steps=-1, num_train_epochs=1, shuffle_dataset=False)
    trainer.train()

    names = {"prompts", "completions", "completion_ids", "day", "trainer_state", "log_extra", "log_metric", "step"}
    assert [set(call) for call in calls] == [names, names]
    assert [call["step"] for call in calls] == [0, 1]
    assert [[date.day for date in call["day"]] for call in calls] == [[1] * 4 + [2] * 4, [3] * 4 + [4] * 4]
    assert calls[0]["prompts"] == [prompt] * 8
    for completion, ids in zip(calls[0]["completions"], calls[0]["completion_ids"], strict=True):
        text = "".join("\n" if token == 3 else chr(token + 28) for token in ids if token > 2)
        assert completion == [{"role": "assistant", "content": text}]
    assert logged(trainer, "own") == [0.5, 0.5]
    assert logged(trainer, "reward") == logged(trainer, "completions/mean_length")


def test_none_counts_as_zero_unless_every_reward_returns_it(grpo):
    def first(completions, **kwargs):
        return [1.0, None, None, 3.0] * 2

    async def second(completions, **kwargs):
        await asyncio.sleep(0)
        return [None, 2.0, float("nan"), 1.0] * 2

    trainer = grpo([first, second], max_steps=1, reward_weights=[1.0, 2.0])
    trainer.train()
    assert logged(trainer, "reward") == [pytest.approx((1 + 4 + 5) / 3)]
    assert logged(trainer, "rewards/second/mean") == [1.5]
    assert trainer.status()["tail"][0]["reward_mean"] == pytest.approx((1 + 4 + 5) / 3)


@pytest.mark.parametrize(
    ("arguments", "rates"),
    [
        ({}, [1, 0.75, 0.5, 0.25]),
        ({"warmup_ratio": 0.3}, [0, 0.5, 1, 0.5]),
        ({"lr_scheduler_type": "cosine", "warmup_steps": 1}, [0, 1, 0.75, 0.25]),
        ({"lr_scheduler_type": "constant_with_warmup", "warmup_steps": 8}, [0, 0.125, 0.25, 0.375]),
    ],
)
def test_the_learning_rates_are_those_of_transformers(grpo, arguments, rates):
    trainer = grpo(max_steps=4, **arguments)
    trainer.train()
    assert logged(trainer, "learning_rate") == pytest.approx([rate * 1e-2 for rate in rates])


def test_an_exception_surfaces_and_the_resumed_run_ends_with_the_same_adapter(grpo, tmp_path):
    def varied(completion_ids, **kwargs):
        return [sum(ids) % 5 for ids in completion_ids]

    def failing(trainer_state, **arguments):
        if trainer_state.global_step == 2:
            raise ZeroDivisionError("from the reward")
        return varied(**arguments)

    failing.__name__ = "varied"
    whole = grpo(varied, max_steps=4, output_dir=str(tmp_path / "whole"))
    whole.train()
    with pytest.raises(ZeroDivisionError, match="from the reward"):
        grpo(failing, max_steps=4).train()

    resumed = grpo(varied, max_steps=4)
    resumed.train(resume_from_checkpoint=str(tmp_path / "out/checkpoint-2"))
    assert logged(resumed, "reward") == logged(whole, "reward")
    assert saved_adapter(resumed, tmp_path / "a") == saved_adapter(whole, tmp_path / "b")


def test_a_run_resumes_in_another_folder_and_with_more_steps(grpo, tmp_path):
    grpo(max_steps=2).train()
    moved = grpo(max_steps=3, output_dir=str(tmp_path / "moved"))
    moved.train(resume_from_checkpoint=tmp_path / "out/checkpoint-2")
    assert [entry["step"] for entry in moved.state.log_history if "reward" in entry] == [1, 2, 3]


def test_resuming_refuses_what_it_cannot_continue(grpo, tmp_path):
    with pytest.raises(ValueError, match="no run to resume"):
        grpo().train(resume_from_checkpoint=True)
    grpo(max_steps=2, save_steps=1).train()
    with pytest.raises(UnsupportedError, match="checkpoint-2"):
        grpo().train(resume_from_checkpoint=tmp_path / "out/checkpoint-1")
    with pytest.raises(TinaError, match="sampling.temperature"):
        grpo(temperature=0.5).train(resume_from_checkpoint=True)


def test_callbacks_follow_the_run_and_stop_it_at_once(grpo, tmp_path):
    events = []

    class Recorder(TrainerCallback):
        def __getattr__(self, event):
            def record(args, state, control, **kwargs):
                events.append(f"{event[3:]} {state.global_step}")
                if event == "on_step_end" and state.global_step == 2:
                    control.should_training_stop = True
                    assert trainer.status()["step"] == 2

            return record

    rows = [{"prompt": "held out"}]
    options = {"callbacks": [Recorder()], "eval_dataset": rows}
    trainer = grpo(trainer=options, max_steps=9, eval_strategy="steps", eval_steps=2, save_steps=1, save_total_limit=1)
    trainer.train()
    assert ", ".join(events) == (
        "init_end 0, train_begin 0, epoch_begin 0, step_begin 0, step_end 1, log 1, save 1, step_begin 1, step_end 2, "
        "log 2, log 2, evaluate 2, save 2, epoch_end 2, log 2, train_end 2"
    )
    assert trainer.status()["step"] == 2
    assert [path.name for path in (tmp_path / "out").glob("checkpoint-*")] == ["checkpoint-2"]


def test_the_best_model_is_loaded_at_the_end(grpo, tmp_path):
    def peaks_at_step_two(completion_ids, held_out, trainer_state, **kwargs):
        return [float(trainer_state.global_step == 2) if held_out[0] else sum(ids) % 5 for ids in completion_ids]

    trainer = grpo(
        peaks_at_step_two,
        [{"prompt": "train", "held_out": False}] * 2,
        {"eval_dataset": [{"prompt": "train", "held_out": True}]},
        eval_strategy="epoch",
        load_best_model_at_end=True,
        metric_for_best_model="reward",
    )
    trainer.train()
    assert logged(trainer, "eval_reward") == [0, 1, 0]
    assert saved_adapter(trainer, tmp_path / "best") == (tmp_path / "out/checkpoint-2" / WEIGHTS).read_bytes()


def test_evaluate_works_before_and_after_training(grpo):
    trainer = grpo(max_steps=20, per_device_train_batch_size=32, num_generations=16, learning_rate=3e-2)
    rows = [{"prompt": "say 1"}, {"prompt": "say 2"}]
    before = trainer.evaluate(rows)["eval_reward"]
    trainer.train()
    assert trainer.evaluate(rows)["eval_reward"] > before + 1


def test_more_workers_give_the_same_adapter_and_a_second_run_deletes_nothing(grpo, tmp_path):
    one = grpo()
    one.train()
    two = grpo(tina={"rollout": {"workers": [{"device": "cpu"}] * 2}, "cluster.dashboard_port": 0})
    two.train()
    assert one.run_dir != two.run_dir
    assert saved_adapter(one, tmp_path / "a") == saved_adapter(two, tmp_path / "b")


def test_a_run_without_workers_says_what_it_waits_for(grpo, capfd):
    trainer = grpo(tina={"rollout.workers": [], "cluster.start_timeout_s": 1, "cluster.dashboard_port": 0})
    with pytest.raises(RuntimeError, match="start_timeout_s"):
        trainer.train()
    assert "tina rollout-worker --run" in "".join(capfd.readouterr())


def test_asynchronous_training_scores_every_step(grpo):
    trainer = grpo(max_steps=5, save_steps=1, tina={"algorithm.max_staleness": 2, "cluster.dashboard_port": 0})
    trainer.train()
    assert len(logged(trainer, "reward")) == 5


def test_several_generation_batches_make_one_update(grpo):
    calls = []

    def record(prompts, **kwargs):
        calls.append(prompts)
        return [len(calls)] * len(prompts)

    trainer = grpo(
        record,
        max_steps=1,
        per_device_train_batch_size=4,
        gradient_accumulation_steps=2,
        generation_batch_size=4,
        shuffle_dataset=False,
    )
    trainer.train()
    assert calls == [["say 0"] * 4, ["say 1"] * 4]
    assert logged(trainer, "reward") == [1.5]


def test_each_iteration_counts_as_a_step(grpo):
    trainer = grpo(max_steps=6, num_iterations=2, logging_steps=3)
    assert trainer.train().global_step == 6
    assert [entry["step"] for entry in trainer.state.log_history if "reward" in entry] == [4, 6]


def test_a_script_without_lora_is_told_and_saves_a_whole_model(grpo, model, tmp_path, capsys):
    trainer = grpo(trainer={"peft_config": None}, learning_rate=1e-6)
    with pytest.raises(TinaError, match="no step has been trained"):
        trainer.save_model()
    trainer.train()
    assert "doesn't train all weights" in capsys.readouterr().err
    assert logged(trainer, "learning_rate")[0] > 1e-5
    trainer.save_model()
    assert json.loads((tmp_path / "out/config.json").read_text())["model_type"] == "llama"
    assert (tmp_path / "out/model.safetensors").read_bytes()[-999:] != Path(model, "model.safetensors").read_bytes()[
        -999:
    ]


def test_a_run_without_signal_goes_on_and_warns(grpo, capsys):
    assert grpo(lambda completions, **kwargs: [1] * len(completions), max_steps=21).train().global_step == 21
    warnings = capsys.readouterr().err
    assert "the last 20 steps had no gradient" in warnings
    assert "the model has not changed" in warnings


def test_a_stream_and_long_prompts(grpo, capsys):
    def stream():
        while True:
            yield {"prompt": "a long prompt"}

    trainer = grpo(rows=stream(), max_steps=2, max_prompt_length=4)
    trainer.train()
    lengths = logged(trainer, "completions/mean_length")
    assert logged(trainer, "num_tokens")[-1] == sum(8 * (4 + length) for length in lengths)
    assert "only their last 4 tokens" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("result", "message"),
    [
        ([1.0], "1 rewards for 8"),
        (None, "must return a list"),
        (["a"] * 8, "list of numbers"),
        ([1e999] * 8, "infinite"),
    ],
)
def test_an_invalid_result_names_the_function(grpo, result, message):
    def broken(**kwargs):
        return result

    with pytest.raises((TypeError, ValueError), match=f"broken.*{message}"):
        grpo(broken).train()


def test_bad_rows_and_keys_are_named(grpo):
    with pytest.raises(ValueError, match="row 1 of train_dataset.*no column 'prompt'"):
        grpo(rows=[{"prompt": "a"}, {"question": "b"}]).train()
    with pytest.raises(TinaError, match="rollout.wrokers"):
        grpo(tina={"rollout.wrokers": []}).train()
    with pytest.raises(UnsupportedError, match="run.steps"):
        grpo(tina={"run.steps": 5}).train()


def test_a_subclass_can_log_but_cannot_replace_the_loss(grpo):
    class Logging(GRPOTrainer):
        def log(self, logs, start_time=None):
            super().log({**logs, "extra": 1}, start_time)

    class OwnLoss(GRPOTrainer):
        def compute_loss(self):
            pass

    trainer = grpo(kind=Logging, max_steps=1)
    trainer.train()
    assert logged(trainer, "extra") == [1, 1]
    with pytest.raises(UnsupportedError, match="OwnLoss.compute_loss"):
        grpo(kind=OwnLoss)
    trainer.lr_scheduler = object()
    with pytest.raises(UnsupportedError, match="lr_scheduler"):
        trainer.train()
