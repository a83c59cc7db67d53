//! The `tina` binary. It parses the command line and dispatches to a subcommand.
//!
//! - `commands` has one module per subcommand. `terminal` formats their output, and `output` makes
//!   it safe to print.
//! - `arguments` finds the run that an argument names, `policy` loads a model, and `lines` reads
//!   JSON Lines.
//! - `cluster` connects the processes of a run.
//! - `allocator`, `cpu_threads`, `invocation`, `logging` and `shutdown` concern this process as a whole.

// Its macros apply only to the modules that follow it.
#[macro_use]
mod output;

mod allocator;
mod arguments;
mod cluster;
mod commands;
mod cpu_threads;
mod invocation;
mod lines;
mod logging;
mod policy;
mod shutdown;
mod terminal;

use std::{pin::Pin, process::ExitCode};

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use tracing::Level;

use self::{
    arguments::UsageError,
    commands::{
        certs, check, completions, control, coordinator, data, doctor, drive, eval, export,
        improve, init, learner, learner_rank, logprobs, play, reward, rollout_worker, run, sample,
        serve, show, status, sweep, tinker, token, tokenize, try_config,
        up::{self, RunArgs},
        verify,
    },
    shutdown::{Stopped, WrongResults},
    terminal::{help, hints},
};

/// The error of a failed command. It is printed with its chain of causes.
type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Fine-tune small language models with SFT and reinforcement learning (GRPO) on a LoRA adapter,
/// with one command on one machine or one config on a cluster.
#[derive(Debug, Parser)]
#[command(
    version = env!("TINA_VERSION"),
    after_help = "Start with: tina up quickstart\n\
    Help for a command: tina COMMAND --help\n\
    A run is a folder or a name under runs/, and its adapters are RUN@best, RUN@latest, RUN@15 and RUN@base\n\
    Reference of all config keys: tina check --keys\n\
    Log level: TINA_LOG=debug tina ... (or warn, info, tina_learner=trace)\n\
    CPU instruction set: TINA_CPU=avx2 tina ... (or portable, avx512, avx512-bf16, amx) [default: the fastest]\n\
    CPU threads: run.threads in a config, or RAYON_NUM_THREADS=8 tina ... [default: one for each available CPU]\n\
    Exit status: 0 done, 1 failed, 2 invalid arguments, 3 stopped before it was done"
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Train a model: start the coordinator, the learner and the rollout workers of a config, and show progress
    ///
    /// Ctrl-C, SIGTERM and SIGHUP (a closed terminal) finish the current step, save, and print how to resume; a second
    /// signal exits at once. Under nohup, the run outlives its terminal.
    ///
    /// `tina train` is the same command.
    #[command(alias = "train")]
    Up(RunArgs),
    Init(init::Args),
    Try(try_config::Args),
    Sweep(sweep::Args),
    Eval(eval::Args),
    Export(export::Args),
    Check(check::Args),
    Doctor(doctor::Args),
    Data(data::Args),
    Show(show::Args),
    Status(status::Args),
    Control(control::Args),
    #[command(subcommand)]
    Run(run::RunCommand),
    Play(play::Args),
    Sample(sample::Args),
    Serve(serve::Args),
    Improve(improve::Args),
    Tinker(tinker::Args),
    Logprobs(logprobs::Args),
    Reward(reward::Args),
    Verify(verify::Args),
    /// Run only the coordinator; the learner and the rollout workers join with their own commands
    Coordinator(RunArgs),
    RolloutWorker(rollout_worker::Args),
    Learner(learner::Args),
    LearnerRank(learner_rank::Args),
    Certs(certs::Args),
    Token(token::Args),
    Completions(completions::Args),
    // These two are internal to the Python package.
    #[command(hide = true)]
    Drive(drive::Args),
    #[command(hide = true)]
    Tokenize(tokenize::Args),
}

fn main() -> ExitCode {
    tina_base::build::set_source_digest(env!("TINA_SOURCE_DIGEST"));
    shutdown::exit_on_broken_pipe();
    if let Err(error) = tina_base::variables::hide_like_parent() {
        eprintln!("warning: an environment can read this process's variables in /proc: {error}");
    }
    let Cli { command } = parse_arguments().unwrap_or_else(|error| error.exit());
    if let Err(malformed) = tina_model::kernels::thread_pool::threads_in_environment() {
        eprintln!("warning: {malformed}");
    }
    let checked = tina_model::kernels::check_simd_level().map_err(Failure::from);
    match checked.and_then(|_| execute(command)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if error.is::<Stopped>() => ExitCode::from(Stopped::EXIT_STATUS),
        Err(error) => {
            eprintln!("error: {}", chain(error.as_ref()));
            if error.is::<UsageError>() {
                ExitCode::from(UsageError::EXIT_STATUS)
            } else if error.is::<WrongResults>() {
                ExitCode::from(tina_base::WRONG_RESULTS_EXIT_STATUS)
            } else {
                ExitCode::FAILURE
            }
        }
    }
}

fn parse_arguments() -> Result<Cli, clap::Error> {
    match help::with_grouped_commands(Cli::command()).try_get_matches() {
        Ok(arguments) => Cli::from_arg_matches(&arguments),
        Err(error) => {
            let command = std::env::args_os().nth(1).unwrap_or_default();
            Err(hints::with_tip(
                error,
                &Cli::command(),
                &command.to_string_lossy(),
            ))
        }
    }
}

fn execute(command: Command) -> Result<(), Failure> {
    match &command {
        Command::RolloutWorker(args) => allocator::reuse_freed_memory(args.join.device),
        Command::Learner(args) => allocator::reuse_freed_memory(args.join.device),
        Command::LearnerRank(args) => allocator::reuse_freed_memory(args.device),
        // Other commands parse and score text on many threads, which would contend for one arena.
        _ => {}
    }
    match &command {
        Command::RolloutWorker(_) | Command::Learner(_) | Command::LearnerRank(_) => {
            logging::to_stderr(Level::INFO);
        }
        // Logging isn't set up here for commands that write to the run's log file.
        Command::Up(_) | Command::Coordinator(_) | Command::Try(_) | Command::Eval(_) => {}
        Command::Drive(_) => {}
        // `check`, `certs` and `token` log nothing.
        Command::Check(_) | Command::Certs(_) | Command::Token(_) => {}
        Command::Run(run::RunCommand::Rescore(_)) => logging::warnings_to_stderr(),
        Command::Run(_) | Command::Verify(_) | Command::Completions(_) => {}
        _ => logging::warnings_to_stderr(),
    }
    match command {
        Command::Up(args) => block_on(up::run(&args)),
        Command::Coordinator(args) => block_on(coordinator::run(&args)),
        Command::Drive(args) => block_on(drive::run(&args)),
        Command::Sweep(args) => block_on(sweep::run(&args)),
        Command::Try(args) => block_on(try_config::run(&args)),
        Command::Eval(args) => block_on(eval::run(&args)),
        Command::RolloutWorker(args) => block_on(rollout_worker::run(&args)),
        Command::Learner(args) => block_on(learner::run(&args)),
        Command::LearnerRank(args) => block_on(learner_rank::run(&args)),
        Command::Status(args) => block_on(status::run(&args)),
        Command::Show(args) => block_on(show::run(&args)),
        Command::Serve(args) => block_on(serve::run(&args)),
        Command::Improve(args) => block_on(improve::run(&args)),
        Command::Play(args) => block_on(play::run(&args)),
        Command::Tinker(args) => block_on(tinker::run(&args)),
        Command::Control(args) => block_on(control::run(&args)),
        Command::Doctor(args) => block_on(doctor::run(&args)),
        Command::Reward(args) => block_on(reward::run(&args)),
        Command::Export(args) => export::run(&args),
        Command::Check(args) => check::run(&args),
        Command::Init(args) => init::run(&args),
        Command::Certs(args) => certs::run(&args),
        Command::Token(args) => token::run(&args),
        Command::Completions(args) => completions::run(&args),
        Command::Run(command) => run::run(&command),
        Command::Data(args) => data::run(&args),
        Command::Verify(args) => verify::run(&args),
        Command::Sample(args) => sample::run(&args),
        Command::Tokenize(args) => tokenize::run(&args),
        Command::Logprobs(args) => logprobs::run(&args),
    }
}

fn block_on<T>(future: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?;
    // Type erasure keeps the runtime's generic code from being compiled once per command.
    let future: Pin<Box<dyn Future<Output = Result<T, Failure>> + '_>> = Box::pin(future);
    let outcome = runtime.block_on(future);
    // Give tasks a short time to kill their child processes. Simply dropping the runtime would also
    // wait for any thread that is still downloading or loading a model.
    runtime.shutdown_timeout(std::time::Duration::from_millis(500));
    outcome
}

/// Formats an error and its causes, one per line. Causes are omitted if the error's message already
/// contains the root cause.
fn chain(error: &(dyn std::error::Error + 'static)) -> String {
    let mut text = error.to_string();
    let causes: Vec<String> = std::iter::successors(error.source(), |cause| cause.source())
        .map(ToString::to_string)
        .collect();
    if causes.last().is_none_or(|deepest| text.contains(deepest)) {
        return text;
    }
    for (at, cause) in causes.iter().enumerate() {
        if at == 0 || !causes[at - 1].contains(cause) {
            text += &format!("\n  because: {cause}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_well_formed() {
        Cli::command().debug_assert();
    }

    #[test]
    fn causes_are_printed_once() {
        #[derive(Debug, thiserror::Error)]
        #[error("the file can't be read")]
        struct Outer(#[source] std::io::Error);
        let error = Outer(std::io::Error::other("no such disk"));
        assert_eq!(
            chain(&error),
            "the file can't be read\n  because: no such disk"
        );
        assert_eq!(
            chain(&std::io::Error::other("no such disk")),
            "no such disk"
        );
    }
}
