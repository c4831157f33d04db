/* What the files of the emulated Ascend driver have in common. */
#pragma once
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>

#include "delays.h"

#define API __attribute__((visibility("default")))
#ifndef SHARED_DIRECTORY
#define SHARED_DIRECTORY "/dev/shm" /* all units of one emulation see the same, whatever their user or container */
#endif

enum { OK = 0 };

/* Whether this process's container has the card with this physical number. */
bool has_card(int32_t physical);

static inline void trace(const char *name)
{
    static int enabled = -1; /* racing threads compute the same value */
    if (enabled < 0)
        enabled = getenv("KVTIERD_EMULATOR_TRACE") != NULL;
    if (enabled)
        fprintf(stderr, "ascend emulator: %s\n", name);
}
#define TRACE() trace(__func__)

/* An entry point that only has to exist. It takes no parameters here, since it never reads them. */
#define SUCCEEDS(name) API int name(void) { TRACE(); return OK; }
