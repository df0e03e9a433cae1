//! The `treering` binary: server, client and administration tool. See `treering_server::command`.

fn main() -> std::process::ExitCode {
    treering_allocator::configure();
    #[cfg(planted)]
    if let Some(code) = treering_server::base::planted::enable_from_environment() {
        return code;
    }
    treering_server::run_command_line()
}
