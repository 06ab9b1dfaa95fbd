"""A gRPC server that prints its URL, and then the method and the hexadecimal message of each unary call."""

from concurrent.futures import ThreadPoolExecutor

import grpc


class Printer(grpc.GenericRpcHandler):
    def service(self, handler_call_details):
        def export(request, _context):
            print(handler_call_details.method, request.hex(), flush=True)
            return b""

        return grpc.unary_unary_rpc_method_handler(export)


server = grpc.server(ThreadPoolExecutor(1), handlers=[Printer()])
port = server.add_insecure_port("127.0.0.1:0")
server.start()
print(f"http://127.0.0.1:{port}", flush=True)
server.wait_for_termination()
