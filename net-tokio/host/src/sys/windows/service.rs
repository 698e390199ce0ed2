//! The service control manager.

use std::{
    ffi::OsString,
    io::{self, Write as _},
    os::windows::io::AsRawHandle as _,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    process::ExitCode,
    ptr::{null, null_mut},
    sync::{
        Mutex, OnceLock, PoisonError,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::sync::Notify;
use windows_service::{
    define_windows_service,
    service::{
        ServiceAccess, ServiceControl, ServiceControlAccept as Accept, ServiceExitCode,
        ServiceState as State, ServiceStatus, ServiceType,
    },
    service_control_handler::{ServiceControlHandlerResult, ServiceStatusHandle, register},
    service_dispatcher,
    service_manager::{ServiceManager, ServiceManagerAccess},
};
use windows_sys::Win32::System::EventLog::{
    DeregisterEventSource, EVENTLOG_ERROR_TYPE, RegisterEventSourceW, ReportEventW,
};

use super::{check, user::is_in_user_session, wide};
use crate::types::{NotifyState, ServiceState};

/// The source name in the event log. The service may be installed under any other name.
const NAME: &str = "quorate";
/// Time that the service control manager is asked to wait for the next status report.
const WAIT_HINT: Duration = Duration::from_secs(30);

type Work = Box<dyn FnOnce() -> ExitCode + Send>;

static WORK: Mutex<Option<Work>> = Mutex::new(None);
/// The handle for status reports. It is set only if this process runs as a Windows service.
static STATUS: OnceLock<ServiceStatusHandle> = OnceLock::new();
pub(super) static STOP: Notify = Notify::const_new();
pub(super) static RELOAD: Notify = Notify::const_new();

define_windows_service!(service_entry, service_main);

pub fn run_service(work: impl FnOnce() -> ExitCode + Send + 'static) -> ExitCode {
    // In an interactive session, do not try to connect to the service manager, because that can
    // take ten seconds to fail.
    if is_in_user_session() && !io::stdout().as_raw_handle().is_null() {
        return work();
    }
    *WORK.lock().unwrap_or_else(PoisonError::into_inner) = Some(Box::new(work));
    match service_dispatcher::start(NAME, service_entry) {
        Ok(()) => ExitCode::SUCCESS,
        // The service manager did not start this process, so run as an ordinary program.
        Err(_) => run_work(),
    }
}

fn run_work() -> ExitCode {
    let work = WORK.lock().unwrap_or_else(PoisonError::into_inner).take();
    work.map_or(ExitCode::FAILURE, |work| work())
}

fn service_main(_: Vec<OsString>) {
    static STOPS: AtomicU32 = AtomicU32::new(0);
    let handler = |control| {
        match control {
            ServiceControl::Stop | ServiceControl::Shutdown => {
                STOPS.fetch_add(1, Relaxed);
                STOP.notify_one();
            }
            ServiceControl::ParamChange => RELOAD.notify_one(),
            ServiceControl::Interrogate => {}
            _ => return ServiceControlHandlerResult::NotImplemented,
        }
        ServiceControlHandlerResult::NoError
    };
    let Ok(handle) = register(NAME, handler) else { std::process::exit(1) };
    STATUS.get_or_init(|| handle);
    // Ignore a failed status report, because only the service manager could be told about it.
    let _ = report(State::StartPending, false);
    let code = catch_unwind(AssertUnwindSafe(run_work)).ok();
    // Never report a requested stop as a failure, or the manager might restart the service.
    let _ = report(State::Stopped, code != Some(ExitCode::SUCCESS) && STOPS.load(Relaxed) == 0);
}

fn report(state: State, has_failed: bool) -> io::Result<()> {
    static CHECKPOINT: AtomicU32 = AtomicU32::new(1);
    let Some(handle) = STATUS.get() else { return Ok(()) };
    let is_pending = matches!(state, State::StartPending | State::StopPending);
    let status = ServiceStatus {
        service_type: ServiceType::OWN_PROCESS,
        current_state: state,
        controls_accepted: match state {
            State::StopPending | State::Stopped => Accept::empty(),
            _ => Accept::STOP | Accept::SHUTDOWN | Accept::PARAM_CHANGE,
        },
        exit_code: match has_failed {
            true => ServiceExitCode::ServiceSpecific(1),
            false => ServiceExitCode::NO_ERROR,
        },
        checkpoint: if is_pending { CHECKPOINT.fetch_add(1, Relaxed) } else { 0 },
        wait_hint: if is_pending { WAIT_HINT } else { Duration::ZERO },
        process_id: None,
    };
    handle.set_service_status(status).map_err(cause)
}

fn cause(e: windows_service::Error) -> io::Error {
    match e {
        windows_service::Error::Winapi(e) => e,
        other => io::Error::other(other),
    }
}

pub(crate) fn notify(states: &[NotifyState<'_>]) -> io::Result<()> {
    states.iter().try_for_each(|state| match state {
        NotifyState::Ready => report(State::Running, false),
        NotifyState::ExtendTimeout(_) => report(State::StartPending, false),
        NotifyState::Stopping => report(State::StopPending, false),
        _ => Ok(()),
    })
}

pub(crate) fn write_stderr(text: &str) -> io::Result<()> {
    if STATUS.get().is_none() {
        return io::stderr().write_all(text.as_bytes());
    }
    let name = wide(NAME)?;
    let text = wide(text)?;
    // SAFETY: both texts end with a zero, and the handle is closed after its last use.
    unsafe {
        let log = RegisterEventSourceW(null(), name.as_ptr());
        check((!log.is_null()).into())?;
        let kind = EVENTLOG_ERROR_TYPE;
        let text = text.as_ptr();
        let done = check(ReportEventW(log, kind, 0, 1, null_mut(), 1, 0, &text, null()));
        DeregisterEventSource(log);
        done
    }
}

pub fn service_state(name: &str) -> io::Result<ServiceState> {
    let manager = ServiceManager::local_computer(None::<&str>, ServiceManagerAccess::CONNECT);
    let status =
        manager.and_then(|all| all.open_service(name, ServiceAccess::QUERY_STATUS)?.query_status());
    Ok(match status.map_err(cause)?.current_state {
        State::Running => ServiceState::Running,
        State::Paused => ServiceState::Paused,
        State::Stopped => ServiceState::Stopped,
        _ => ServiceState::Changing,
    })
}

pub fn install_commands(config_dir: &Path) -> Option<String> {
    let program = std::env::current_exe().ok()?;
    // Strip a trailing backslash from the directory, because it would escape the closing quote.
    let program = program.display();
    let dir = config_dir.components().as_path().display();
    let log = r"-log-file=C:\ProgramData\quorate\agent.log";
    let line = format!(r#"\"{program}\" agent -config-dir=\"{dir}\" {log}"#);
    Some(format!(
        "  rem Use cmd.exe. Keep the program where only administrators can write.\n  \
         sc.exe create {NAME} start= auto binPath= \"{line}\"\n  \
         sc.exe failure {NAME} reset= 60 actions= restart/2000\n  \
         sc.exe failureflag {NAME} 1\n  sc.exe start {NAME}\n"
    ))
}
