#!/usr/bin/env bash
# Linux 7.3 (multigrain timestamps, new in 6.13): looking at a file changes what its next write does.
#
# Overwriting a preallocated log normally updates the inode's times only once per timer tick. But
# once somebody has read those times, the next write gets a fine-grained one, and dirties the inode.
# So a `stat` after each write, to check that the log still exists, dirties it every time. On ext4
# without a journal, we saw `fdatasync` then wait for the disk three times instead of twice. A `statx`
# that does not ask for the times has no such effect.
#
# This counts how often, out of 1,000 times, the second of two quick writes gets a new time. We saw:
#     after stat: most
#     after statx without times: few
#
# Needs a C compiler, and a TMPDIR on ext4, XFS, Btrfs or tmpfs. It exits with 1 if Linux behaves differently.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
cat > probe.c <<'END'
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

static const char *fresh_times(int file, unsigned mask) {
    int count = 0;
    for (int round = 0; round < 1000; round++) {
        struct statx found;
        struct timespec between;
        pwrite(file, "a", 1, 0);
        statx(AT_FDCWD, "log", 0, mask, &found);
        clock_gettime(CLOCK_REALTIME, &between);
        pwrite(file, "b", 1, 0);
        statx(AT_FDCWD, "log", 0, STATX_MTIME, &found);
        count += found.stx_mtime.tv_sec == between.tv_sec && found.stx_mtime.tv_nsec > between.tv_nsec;
    }
    return count > 900 ? "most" : count < 100 ? "few" : "some";
}

int main(void) {
    int file = open("log", O_RDWR | O_CREAT, 0600);
    printf("after stat: %s\n", fresh_times(file, STATX_BASIC_STATS));
    printf("after statx without times: %s\n", fresh_times(file, STATX_INO | STATX_SIZE));
}
END
cc -w -o probe probe.c
uname -sr
./probe | tee seen
printf '%s\n' 'after stat: most' 'after statx without times: few' | diff - seen
