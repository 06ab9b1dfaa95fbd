// Rust's standard library imports ProcessPrng from bcryptprimitives.dll, which Wine 8.0 lacks.

#include <windows.h>

// RtlGenRandom in advapi32.dll.
BOOLEAN NTAPI SystemFunction036(PVOID buffer, ULONG length);

__declspec(dllexport) BOOL WINAPI ProcessPrng(PBYTE buffer, SIZE_T length) {
    return SystemFunction036(buffer, (ULONG)length);
}
