//! Repeats the engine's tests on a GPU.

use tina_gpu_emulator::with_gpu;

use super::{super::tests as all, drafts, grammar, memory, recurrent, shared_kv, swap, turns};

macro_rules! on_gpu {
    ($($file:ident::$test:ident)*) => {$(
        #[test]
        #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
        fn $test() -> Result<(), String> {
            with_gpu(|| $file::$test())
        }
    )*};
}

macro_rules! slow_on_gpu {
    ($($name:ident = $file:ident::$test:ident)*) => {$(
        #[test]
        #[ignore = "slow; .ci/run runs it"]
        fn $name() -> Result<(), String> {
            with_gpu(|| $file::$test())
        }
    )*};
}

slow_on_gpu! {
    slow_drafts_change_no_bit_of_a_recurrent_model = recurrent::drafts_change_no_bit
    slow_a_recurrent_model_computes_only_the_new_tokens_of_a_turn = recurrent::a_turn_computes_only_its_new_tokens
    slow_drafts_change_no_bit_with_shared_keys = shared_kv::drafts_change_no_bit
    slow_completions_are_the_same_whenever_prompts_come_long_or_short =
        all::completions_are_the_same_whenever_prompts_come_long_or_short
    slow_drafts_change_no_token_and_no_log_prob =
        drafts::drafts_change_no_token_and_no_log_prob
    slow_sequences_that_make_room_end_with_the_same_tokens_and_bits =
        memory::sequences_that_make_room_end_with_the_same_tokens_and_bits
    slow_an_adapter_is_taken_between_two_steps_and_each_token_says_which_sampled_it =
        swap::an_adapter_is_taken_between_two_steps_and_each_token_says_which_sampled_it
}

on_gpu! {
    all::a_sample_is_the_same_alone_and_in_any_company_slot_and_order
    all::what_decodes_gets_a_token_a_step_however_long_the_prompts_that_come
    all::prompts_that_begin_alike_compute_that_beginning_once
    all::a_prompt_can_be_cancelled_half_way_and_asked_for_again
    all::a_prompt_that_cannot_be_computed_fails_alone
    all::recorded_log_probs_are_those_of_the_whole_sequence_to_the_last_bit
    all::the_adapter_that_is_loaded_decides_what_is_sampled
    all::a_version_that_is_not_held_is_refused_and_named
    all::samples_under_way_end_under_the_old_adapter
    all::never_more_than_the_slots_are_decoded_and_the_rest_waits
    all::cancelled_samples_leave_their_slots_and_disturb_nobody
    all::stop_tokens_stop_strings_and_limits_end_completions
    grammar::a_completion_is_one_of_the_choices_and_their_probabilities_add_up_to_1
    memory::one_sequence_goes_on_whatever_it_takes
    memory::slots_grow_while_all_are_in_use_and_shrink_when_memory_is_tight
    swap::caches_are_computed_anew_in_chunks_beside_what_begins_meanwhile
    swap::what_begins_after_a_swap_begins_with_a_prompt_of_the_new_adapter
    swap::exact_samples_end_under_their_version_and_a_new_adapter_waits_for_them
    swap::a_cancelled_exact_sample_holds_no_adapter_up
    swap::an_older_version_will_do_unless_it_must_be_exact_and_a_newer_one_is_refused
    swap::an_adapter_under_another_name_changes_nothing_but_the_name
    turns::a_further_turn_computes_only_its_new_tokens
}
