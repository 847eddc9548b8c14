//! Seccomp filter of confined containers: an allow-list of system calls, which grows with the container's capabilities
//! as Docker's does. Other calls fail with `EPERM`, and a call of another architecture kills the process.
//!
//! Devices cannot be created: in a sandbox or volume, they would be usable from the host.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use nix::libc;
use rustix::thread::CapabilitySet;
use seccompiler::SeccompCmpOp::{Eq, MaskedEq, Ne};
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCondition, SeccompFilter, SeccompRule,
};

macro_rules! calls {
    ($($name:ident)*) => { &[$(libc::$name),*] };
}

const FILE_CALLS: &[i64] = calls! {
    SYS_chdir SYS_close SYS_close_range SYS_copy_file_range SYS_dup SYS_dup3 SYS_faccessat SYS_faccessat2
    SYS_fadvise64 SYS_fallocate SYS_fchdir SYS_fchmod SYS_fchmodat SYS_fchown SYS_fchownat SYS_fcntl
    SYS_fdatasync SYS_fgetxattr SYS_flistxattr SYS_flock SYS_fremovexattr SYS_fsetxattr SYS_fstat SYS_fstatfs
    SYS_fsync SYS_ftruncate SYS_getcwd SYS_getdents64 SYS_getxattr SYS_io_cancel SYS_io_destroy SYS_io_getevents
    SYS_io_setup SYS_io_submit SYS_ioctl SYS_lgetxattr SYS_linkat SYS_listxattr SYS_llistxattr SYS_lremovexattr
    SYS_lseek SYS_lsetxattr SYS_mkdirat SYS_name_to_handle_at SYS_newfstatat SYS_openat SYS_openat2 SYS_pipe2
    SYS_pread64 SYS_preadv SYS_preadv2 SYS_pwrite64 SYS_pwritev SYS_pwritev2 SYS_read SYS_readahead
    SYS_readlinkat SYS_readv SYS_removexattr SYS_renameat2 SYS_sendfile SYS_setxattr SYS_splice SYS_statfs
    SYS_statx SYS_symlinkat SYS_sync SYS_syncfs SYS_tee SYS_truncate SYS_umask SYS_unlinkat SYS_utimensat
    SYS_vmsplice SYS_write SYS_writev
};
const MEMORY_CALLS: &[i64] = calls! {
    SYS_brk SYS_madvise SYS_membarrier SYS_memfd_create SYS_memfd_secret SYS_mincore SYS_mlock SYS_mlock2
    SYS_mlockall SYS_mmap SYS_mprotect SYS_mremap SYS_msync SYS_munlock SYS_munlockall SYS_munmap SYS_pkey_alloc
    SYS_pkey_free SYS_pkey_mprotect SYS_remap_file_pages
};
const PROCESS_CALLS: &[i64] = calls! {
    SYS_capget SYS_capset SYS_execve SYS_execveat SYS_exit SYS_exit_group SYS_get_robust_list SYS_getcpu
    SYS_getegid SYS_geteuid SYS_getgid SYS_getgroups SYS_getpgid SYS_getpid SYS_getppid SYS_getpriority
    SYS_getrandom SYS_getresgid SYS_getresuid SYS_getrusage SYS_getsid SYS_gettid SYS_getuid SYS_ioprio_get
    SYS_ioprio_set SYS_landlock_add_rule SYS_landlock_create_ruleset SYS_landlock_restrict_self SYS_pidfd_open
    SYS_prctl SYS_prlimit64 SYS_process_mrelease SYS_process_vm_readv SYS_process_vm_writev SYS_ptrace SYS_rseq
    SYS_sched_get_priority_max SYS_sched_get_priority_min SYS_sched_getaffinity SYS_sched_getattr
    SYS_sched_getparam SYS_sched_getscheduler SYS_sched_rr_get_interval SYS_sched_setaffinity SYS_sched_setattr
    SYS_sched_setparam SYS_sched_setscheduler SYS_sched_yield SYS_seccomp SYS_set_robust_list
    SYS_set_tid_address SYS_setfsgid SYS_setfsuid SYS_setgid SYS_setgroups SYS_setpgid SYS_setpriority
    SYS_setregid SYS_setresgid SYS_setresuid SYS_setreuid SYS_setsid SYS_setuid SYS_sysinfo SYS_times SYS_uname
    SYS_wait4 SYS_waitid
};
const EVENT_CALLS: &[i64] = calls! {
    SYS_adjtimex SYS_clock_adjtime SYS_clock_getres SYS_clock_gettime SYS_clock_nanosleep SYS_epoll_create1
    SYS_epoll_ctl SYS_epoll_pwait SYS_epoll_pwait2 SYS_eventfd2 SYS_fanotify_mark SYS_futex SYS_futex_waitv
    SYS_getitimer SYS_gettimeofday SYS_inotify_add_watch SYS_inotify_init1 SYS_inotify_rm_watch SYS_kill
    SYS_nanosleep SYS_pidfd_send_signal SYS_ppoll SYS_pselect6 SYS_restart_syscall SYS_rt_sigaction
    SYS_rt_sigpending SYS_rt_sigprocmask SYS_rt_sigqueueinfo SYS_rt_sigreturn SYS_rt_sigsuspend
    SYS_rt_sigtimedwait SYS_rt_tgsigqueueinfo SYS_setitimer SYS_sigaltstack SYS_signalfd4 SYS_tgkill
    SYS_timer_create SYS_timer_delete SYS_timer_getoverrun SYS_timer_gettime SYS_timer_settime
    SYS_timerfd_create SYS_timerfd_gettime SYS_timerfd_settime SYS_tkill
};
const IPC_CALLS: &[i64] = calls! {
    SYS_accept SYS_accept4 SYS_bind SYS_connect SYS_getpeername SYS_getsockname SYS_getsockopt SYS_listen
    SYS_mq_getsetattr SYS_mq_notify SYS_mq_open SYS_mq_timedreceive SYS_mq_timedsend SYS_mq_unlink SYS_msgctl
    SYS_msgget SYS_msgrcv SYS_msgsnd SYS_recvfrom SYS_recvmmsg SYS_recvmsg SYS_semctl SYS_semget SYS_semop
    SYS_semtimedop SYS_sendmmsg SYS_sendmsg SYS_sendto SYS_setsockopt SYS_shmat SYS_shmctl SYS_shmdt SYS_shmget
    SYS_shutdown SYS_socketpair
};
#[cfg(target_arch = "x86_64")]
const ARCHITECTURE_CALLS: &[i64] = calls! {
    SYS_access SYS_alarm SYS_arch_prctl SYS_chmod SYS_chown SYS_creat SYS_dup2 SYS_epoll_create SYS_epoll_wait
    SYS_eventfd SYS_fork SYS_futimesat SYS_get_thread_area SYS_getdents SYS_getpgrp SYS_getrlimit
    SYS_inotify_init SYS_lchown SYS_link SYS_lstat SYS_mkdir SYS_modify_ldt SYS_open SYS_pause SYS_pipe SYS_poll
    SYS_readlink SYS_rename SYS_renameat SYS_rmdir SYS_select SYS_set_thread_area SYS_setrlimit SYS_signalfd
    SYS_stat SYS_symlink SYS_sync_file_range SYS_time SYS_unlink SYS_utime SYS_utimes SYS_vfork
};
/// `renameat`, `sync_file_range`, `getrlimit` and `setrlimit`, for which the libc crate has no constants here.
#[cfg(not(target_arch = "x86_64"))]
const ARCHITECTURE_CALLS: &[i64] = &[38, 84, 163, 164];
const ADMIN_CALLS: &[i64] = calls! {
    SYS_bpf SYS_clone SYS_clone3 SYS_fanotify_init SYS_fsconfig SYS_fsmount SYS_fsopen SYS_fspick SYS_mount
    SYS_mount_setattr SYS_move_mount SYS_open_tree SYS_perf_event_open SYS_quotactl SYS_quotactl_fd
    SYS_setdomainname SYS_sethostname SYS_setns SYS_syslog SYS_umount2 SYS_unshare
};
const CAPABILITY_CALLS: &[(CapabilitySet, &[i64])] = &[
    (CapabilitySet::SYS_ADMIN, ADMIN_CALLS),
    (CapabilitySet::BPF, calls! { SYS_bpf }),
    (CapabilitySet::DAC_READ_SEARCH, calls! { SYS_open_by_handle_at }),
    (CapabilitySet::PERFMON, calls! { SYS_perf_event_open }),
    (CapabilitySet::SYSLOG, calls! { SYS_syslog }),
    (CapabilitySet::SYS_BOOT, calls! { SYS_reboot }),
    (CapabilitySet::SYS_CHROOT, calls! { SYS_chroot }),
    (CapabilitySet::SYS_MODULE, calls! { SYS_delete_module SYS_finit_module SYS_init_module }),
    (CapabilitySet::SYS_NICE, calls! { SYS_get_mempolicy SYS_mbind SYS_set_mempolicy }),
    (CapabilitySet::SYS_PACCT, calls! { SYS_acct }),
    (CapabilitySet::SYS_PTRACE, calls! { SYS_kcmp SYS_pidfd_getfd SYS_process_madvise }),
    (CapabilitySet::SYS_TIME, calls! { SYS_clock_settime SYS_settimeofday }),
    (CapabilitySet::SYS_TTY_CONFIG, calls! { SYS_vhangup }),
];
/// Calls that are newer than these lists. They fail with `ENOSYS`, so that programs fall back to older ones.
const NEWER_CALLS: Range<i64> = 451..512;
const IO_PGETEVENTS: i64 = if cfg!(target_arch = "x86_64") { 333 } else { 292 };
/// All `CLONE_NEW*` flags of clone(2).
const NAMESPACE_FLAGS: u64 = 0x7e02_0000;
/// `PER_LINUX` and `PER_LINUX32`, each with and without `UNAME26`, and the query.
const PERSONALITIES: [u32; 5] = [0, 8, 0x2_0000, 0x2_0008, u32::MAX];

/// Compiles the filters for a bounding set, in order of installation. The error of the later one takes precedence.
pub(super) fn compile(capabilities: CapabilitySet) -> Result<Vec<BpfProgram>, BackendError> {
    let condition = |index, operator, value: u32| {
        SeccompCondition::new(index, SeccompCmpArgLen::Dword, operator, value.into())
    };
    let any_of = |index, operator: seccompiler::SeccompCmpOp, values: &[u32]| {
        let rules =
            values.iter().map(|value| SeccompRule::new(vec![condition(index, operator.clone(), *value)?]));
        rules.collect::<Result<Vec<_>, _>>()
    };
    let no_device = |index| {
        any_of(index, MaskedEq(libc::S_IFMT.into()), &[0, libc::S_IFREG, libc::S_IFIFO, libc::S_IFSOCK])
    };
    let other_than = |family: i32| condition(0, Ne, family.cast_unsigned());

    let mut allowed = BTreeMap::from([
        (libc::SYS_clone, any_of(0, MaskedEq(NAMESPACE_FLAGS), &[0])?),
        (libc::SYS_personality, any_of(0, Eq, &PERSONALITIES)?),
        (
            libc::SYS_socket,
            vec![SeccompRule::new(vec![other_than(libc::AF_VSOCK)?, other_than(libc::AF_ALG)?])?],
        ),
        (libc::SYS_mknodat, no_device(2)?),
        #[cfg(target_arch = "x86_64")]
        (libc::SYS_mknod, no_device(1)?),
    ]);

    let common = [
        FILE_CALLS,
        MEMORY_CALLS,
        PROCESS_CALLS,
        EVENT_CALLS,
        IPC_CALLS,
        ARCHITECTURE_CALLS,
        &[IO_PGETEVENTS],
    ];
    let granted = CAPABILITY_CALLS.iter().filter(|(needed, _)| capabilities.contains(*needed));
    let calls = common.into_iter().chain(granted.map(|(_, calls)| *calls)).flatten();
    allowed.extend(calls.map(|call| (*call, Vec::new())));

    // A filter cannot read the flags of `clone3`, so programs must fall back to `clone`.
    let absent = NEWER_CALLS.chain([libc::SYS_clone3]).filter(|call| !allowed.contains_key(call));
    let absent = absent.map(|call| (call, Vec::new())).collect();

    let fail = |errno: i32| SeccompAction::Errno(errno.cast_unsigned());
    let architecture = std::env::consts::ARCH.try_into()?;
    Ok(vec![
        SeccompFilter::new(allowed, fail(libc::EPERM), SeccompAction::Allow, architecture)?.try_into()?,
        SeccompFilter::new(absent, SeccompAction::Allow, fail(libc::ENOSYS), architecture)?.try_into()?,
    ])
}

/// Installs a filter and sets `no_new_privs`. Makes only system calls.
pub(super) fn install(filter: &BpfProgram) -> io::Result<()> {
    seccompiler::apply_filter(filter).map_err(|_| io::Error::last_os_error())
}
