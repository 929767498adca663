// Prints the numbers in agent/src/profiling/python/layout.rs from an interpreter's own headers:
//
//   cc -I PREFIX/include/python3.N python_offsets.c -o offsets && ./offsets
//
// Up to 3.12, these are the offsets of fields. Since 3.13, they are the positions of those offsets in
// _Py_DebugOffsets.
#define Py_BUILD_CORE 1
#include <Python.h>
#include <frameobject.h>
#include <internal/pycore_pystate.h>
#include <stddef.h>
#if PY_MINOR_VERSION >= 9
#include <internal/pycore_interp.h>
#endif
#if PY_MINOR_VERSION >= 11
#include <internal/pycore_frame.h>
#endif
#if PY_MINOR_VERSION >= 13
#include <internal/pycore_runtime.h>
#endif

#define FIELD(name, type, field) printf(" %s: %zu,", name, offsetof(type, field))
#define DEBUG(name, field) FIELD(name, _Py_DebugOffsets, field)

int main(void) {
    printf("%s:", PY_VERSION);
#if PY_MINOR_VERSION >= 13
    DEBUG("interpreters", runtime_state.interpreters_head);
    DEBUG("threads", interpreter_state.threads_head);
    DEBUG("thread_next", thread_state.next);
    DEBUG("thread_id", thread_state.thread_id);
    DEBUG("thread_frame", thread_state.current_frame);
    DEBUG("frame_previous", interpreter_frame.previous);
    DEBUG("frame_code", interpreter_frame.executable);
    DEBUG("code_file", code_object.filename);
    DEBUG("code_name", code_object.name);
    DEBUG("code_qualified_name", code_object.qualname);
    DEBUG("object_type", pyobject.ob_type);
    DEBUG("string_length", unicode_object.length);
    DEBUG("string_data", unicode_object.asciiobject_size);
#else
    FIELD("interpreters", _PyRuntimeState, interpreters.head);
#if PY_MINOR_VERSION >= 11
    FIELD("threads", PyInterpreterState, threads.head);
#else
    FIELD("threads", PyInterpreterState, tstate_head);
#endif
    FIELD("thread_next", PyThreadState, next);
    FIELD("thread_id", PyThreadState, thread_id);
#if PY_MINOR_VERSION >= 11
    FIELD("thread_frame", PyThreadState, cframe);
    FIELD("cframe_frame", _PyCFrame, current_frame);
    FIELD("frame_previous", _PyInterpreterFrame, previous);
    FIELD("frame_code", _PyInterpreterFrame, f_code);
    FIELD("code_qualified_name", PyCodeObject, co_qualname);
#else
    FIELD("thread_frame", PyThreadState, frame);
    FIELD("frame_previous", PyFrameObject, f_back);
    FIELD("frame_code", PyFrameObject, f_code);
#endif
    FIELD("code_file", PyCodeObject, co_filename);
    FIELD("code_name", PyCodeObject, co_name);
    FIELD("object_type", PyObject, ob_type);
    FIELD("string_length", PyASCIIObject, length);
    printf(" string_data: %zu,", sizeof(PyASCIIObject));
#endif
    printf(" wide_data: +%zu\n", sizeof(PyCompactUnicodeObject) - sizeof(PyASCIIObject));
}
