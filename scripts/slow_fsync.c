// Runs a program as if it had a network disk: `slow_fsync MILLISECONDS PROGRAM ARGUMENT...`.
// Each fsync takes that much longer, give or take a quarter. The program keeps our process ID.
//
// LD_PRELOAD would miss etcd, because Go makes its own system calls. So the kernel reports each
// fsync to a child process, which lets the call go ahead after a pause. That needs Linux 5.19.
#include <err.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <pthread.h>
#include <signal.h>
#include <stddef.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { PARALLEL_FSYNCS = 16 };

static int listener;
static long milliseconds;

static void *delay_fsyncs(void *unused) {
    for (;;) {
        struct seccomp_notif call = {0};
        if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &call) != 0) continue;
        usleep(milliseconds * (750 + random() % 500));
        struct seccomp_notif_resp answer = {.id = call.id, .flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE};
        ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &answer);
    }
}

int main(int count, char **arguments) {
    if (count < 3) errx(2, "usage: slow_fsync MILLISECONDS PROGRAM ARGUMENT...");
    milliseconds = atol(arguments[1]);
    struct sock_filter steps[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fsync, 2, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fdatasync, 1, 0),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
    };
    struct sock_fprog filter = {sizeof steps / sizeof *steps, steps};
    int flags = SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0);
    listener = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &filter);
    if (listener < 0) err(2, "cannot watch the fsyncs");

    pid_t program = getpid();
    pid_t child = fork();
    if (child < 0) err(2, "cannot fork");
    if (child > 0) {
        execvp(arguments[2], arguments + 2);
        err(2, "cannot start %s", arguments[2]);
    }
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    if (getppid() != program) return 0;
    srandom(program);
    pthread_t thread;
    for (int i = 1; i < PARALLEL_FSYNCS; i++) pthread_create(&thread, NULL, delay_fsyncs, NULL);
    delay_fsyncs(NULL);
}
