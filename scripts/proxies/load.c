// The client and the server of scripts/compare-proxies.
// serve PORT                            echoes what it gets; a connection that begins with B gets an endless stream
// request|new|bulk|check|half ADDRESS PORT CONNECTIONS SECONDS    connects, prints a line, begins when it gets one, prints JSON
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <netinet/tcp.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/sendfile.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>
enum { KB = 1024, MB = 1 << 20, EVENTS = 256, SLOTS = 1 << 23 };
struct served { int fd, events, bulk; size_t from, to; off_t at; char data[64 * KB]; };
struct asked { int fd; uint64_t begin; char out[KB], in[KB]; };
static struct sockaddr_in address = {.sin_family = AF_INET};
static char block[MB], buffer[MB];
static struct epoll_event ready[EVENTS];

static uint64_t now(void) { struct timespec t; clock_gettime(CLOCK_MONOTONIC, &t); return t.tv_sec * 1000000000ull + t.tv_nsec; }
static void fail(const char *what) { perror(what); exit(1); }
static void watch(int ep, int op, int fd, int events, void *data) {
    struct epoll_event e = {.events = events, .data.ptr = data};
    if (epoll_ctl(ep, op, fd, &e)) fail("epoll_ctl");
}
static int dial(void) {
    int fd = socket(AF_INET, SOCK_STREAM, 0), one = 1;
    if (connect(fd, (void *)&address, sizeof address)) fail("connect");
    setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &one, sizeof one);
    return fd;
}
// The byte at each place of a stream: no part of a stream equals another one.
static char byte(uint64_t seed, uint64_t place) {
    uint64_t x = (seed << 40 | place >> 3) * 0x9E3779B97F4A7C15;
    return (x ^ x >> 29) * 0xBF58476D1CE4E5B9 >> 8 * (place & 7);
}

static void serve(void) {
    int l = socket(AF_INET, SOCK_STREAM, 0), one = 1, ep = epoll_create1(0), file = memfd_create("block", 0);
    setsockopt(l, SOL_SOCKET, SO_REUSEADDR, &one, sizeof one);
    if (write(file, block, MB) != MB || bind(l, (void *)&address, sizeof address) || listen(l, 4096)) fail("serve");
    watch(ep, EPOLL_CTL_ADD, l, EPOLLIN, NULL);
    for (;;) for (int n = epoll_wait(ep, ready, EVENTS, -1), i = 0; i < n; i++) {
        struct served *c = ready[i].data.ptr;
        if (!c) {
            int fd = accept4(l, NULL, NULL, SOCK_NONBLOCK);
            if (fd < 0) continue;
            setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &one, sizeof one);
            c = malloc(sizeof *c);
            *c = (struct served){.fd = fd, .events = EPOLLIN, .bulk = -1};
            watch(ep, EPOLL_CTL_ADD, fd, EPOLLIN, c);
            continue;
        }
        ssize_t k = 1;
        if (c->bulk < 1 && c->from == c->to) {
            k = read(c->fd, c->data, sizeof c->data);
            if (k > 0) c->from = 0, c->to = k;
            if (k > 0 && c->bulk < 0) c->bulk = *c->data == 'B';
        }
        if (k > 0) k = c->bulk ? sendfile(c->fd, file, &c->at, MB - c->at) : write(c->fd, c->data + c->from, c->to - c->from);
        if (k == 0 || (k < 0 && errno != EAGAIN)) { close(c->fd); free(c); continue; }
        if (c->bulk) c->at %= MB; else if (k > 0) c->from += k;
        int events = c->bulk || c->from < c->to ? EPOLLOUT : EPOLLIN;
        if (events != c->events) watch(ep, EPOLL_CTL_MOD, c->fd, c->events = events, c);
    }
}

static void start(void) { puts("ready"); fflush(stdout); getchar(); }
static void ask(struct asked *c) {
    c->begin = now(); memcpy(c->out + 1, &c->begin, 8);
    if (write(c->fd, c->out, KB) != KB) fail("write");
}
static int answered(struct asked *c) {
    if (recv(c->fd, c->in, KB, MSG_WAITALL) != KB) return 0;
    if (memcmp(c->in, c->out, KB)) { errno = EILSEQ; fail("another answer"); }
    return 1;
}
static void requests(int conns, double secs, int fresh) {
    struct asked *all = calloc(conns, sizeof *all);
    uint32_t *took = calloc(SLOTS, 4), done = 0, errors = 0;   // slots of 100 ns
    int ep = epoll_create1(0);
    for (int i = 0; i < conns; i++) {
        memcpy(all[i].out, block + i, KB); *all[i].out = 'E'; all[i].fd = dial();
        watch(ep, EPOLL_CTL_ADD, all[i].fd, EPOLLIN, all + i);
        ask(all + i); if (!answered(all + i)) fail("no answer");
    }
    start();
    uint64_t begin = now(), end = begin + secs * 1e9, t = begin;
    for (int i = 0; i < conns; i++) ask(all + i);
    while (t < end) for (int n = epoll_wait(ep, ready, EVENTS, 100), i = (t = now(), 0); i < n; i++) {
        struct asked *c = ready[i].data.ptr;
        if (answered(c)) {
            uint64_t slot = (now() - c->begin) / 100;
            took[slot < SLOTS ? slot : SLOTS - 1]++; done++;
        } else if (fresh) errors++; else fail("a kept connection was closed");
        if (fresh) { close(c->fd); c->begin = now(); c->fd = dial(); watch(ep, EPOLL_CTL_ADD, c->fd, EPOLLIN, c); }
        ask(c);
    }
    double p50 = 0, p99 = 0; uint64_t sum = 0;
    for (int i = 0; i < SLOTS; i++) { sum += took[i]; if (!p50 && sum * 2 >= done) p50 = i / 10.; if (!p99 && sum * 100 >= done * 99ull) p99 = i / 10.; }
    printf("{\"count\": %u, \"seconds\": %.4f, \"p50_us\": %.1f, \"p99_us\": %.1f, \"errors\": %u}\n", done, (t - begin) / 1e9, p50, p99, errors);
}
static void bulk(int conns, double secs) {
    struct { int fd; uint64_t got; } all[conns];
    int ep = epoll_create1(0);
    for (int i = 0; i < conns; i++) {
        all[i].fd = dial(); all[i].got = 0;
        watch(ep, EPOLL_CTL_ADD, all[i].fd, EPOLLIN, all + i);
    }
    start();
    for (int i = 0; i < conns; i++) if (write(all[i].fd, "B", 1) != 1) fail("write");
    uint64_t begin = now(), end = begin + secs * 1e9, t = begin, sum = 0;
    while (t < end) for (int n = epoll_wait(ep, ready, EVENTS, 100), i = (t = now(), 0); i < n; i++) {
        typeof(*all) *c = ready[i].data.ptr;
        // Look at the first bytes of each part, drop the others in the kernel.
        ssize_t k = read(c->fd, buffer, 64), place = c->got % MB;
        if (k <= 0) fail("a stream was closed");
        if (memcmp(buffer, block + place, k < MB - place ? k : MB - place)) { errno = EILSEQ; fail("another stream"); }
        ssize_t more = recv(c->fd, NULL, MB, MSG_TRUNC | MSG_DONTWAIT);
        k += more > 0 ? more : 0; c->got += k; sum += k;
    }
    printf("{\"count\": %llu, \"seconds\": %.4f}\n", (unsigned long long)sum, (t - begin) / 1e9);
}
// Streams in both directions at once, written in parts of random size; each byte is compared.
static void check(int conns, uint64_t size, int half) {
    int bad = 0, status;
    start();
    for (int i = 0; i < conns; i++) if (!fork()) {
        int fd = dial(); struct timeval limit = {5, 0};
        setsockopt(fd, SOL_SOCKET, SO_RCVTIMEO, &limit, sizeof limit);
        if (!fork()) {
            srand(i);
            for (uint64_t p = 0, n; p < size; p += n) {
                n = 1 + rand() % (rand() % 8 ? 2000 : 200000); if (n > size - p) n = size - p;
                for (uint64_t k = 0; k < n; k++) buffer[k] = p + k ? byte(i, p + k) : 'E';
                if (send(fd, buffer, n, MSG_WAITALL) != (ssize_t)n) _exit(1);
            }
            if (half) shutdown(fd, SHUT_WR);
            _exit(0);
        }
        uint64_t p = 0; ssize_t n;
        while ((half || p < size) && (n = read(fd, buffer, MB)) > 0)
            for (ssize_t k = 0; k < n; k++, p++) if (buffer[k] != (p ? byte(i, p) : 'E')) _exit(1);
        _exit(p != size || (half && n));
    }
    while (wait(&status) > 0) bad += status != 0;
    printf("{\"right\": %d}\n", conns - bad);
}
int main(int n, char **v) {
    signal(SIGPIPE, SIG_IGN);
    for (int i = 0; i < MB; i++) block[i] = byte(9, i);
    const char *mode = v[1];
    address.sin_port = htons(atoi(v[n > 3 ? 3 : 2]));
    if (n < 4) serve();
    address.sin_addr.s_addr = inet_addr(v[2]);
    int conns = atoi(v[4]); double secs = atof(v[5]);
    if (!strcmp(mode, "bulk")) bulk(conns, secs);
    else if (!strcmp(mode, "request") || !strcmp(mode, "new")) requests(conns, secs, *mode == 'n');
    else check(conns, 8 * MB, *mode == 'h');
}
