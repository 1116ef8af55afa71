"""The NVIDIA variant can build Python modules, as Triton and ``torch.compile`` do. This needs no installer."""

import pytest

from deploy.guest.nvidia import add_packages
from deploy.guest.packages import pinned
from deploy.guest.toolbox import run_inside

pytestmark = pytest.mark.release_check

SOURCE = """#include <Python.h>
#include <omp.h>
static PyModuleDef module = {PyModuleDef_HEAD_INIT, "kernel", "compiled"};
PyMODINIT_FUNC PyInit_kernel(void) { return omp_get_max_threads() ? PyModule_Create(&module) : NULL; }
"""


def test_both_compilers_build_a_module_that_python_loads(archive, tmp_path):
    archive.unpack(pinned("root"), tmp_path)
    add_packages(archive, tmp_path)
    (tmp_path / "kernel.c").write_text(SOURCE)
    headers = run_inside(tmp_path, "python3", "-c", "import sysconfig; print(sysconfig.get_path('include'))").strip()
    for compiler in ("cc", "c++"):
        run_inside(tmp_path, compiler, "-shared", "-fPIC", "-fopenmp", f"-I{headers}", "kernel.c", "-o", "kernel.so")
        assert run_inside(tmp_path, "python3", "-c", "import kernel; print(kernel.__doc__)") == "compiled\n"
