/**
 * Stands in for your authentication. Here, "Bearer token-acme" is the customer acme.
 * @param {{ headers: { authorization?: string } }} request
 */
export function customerOf(request) {
  const customer = request.headers.authorization?.match(/^Bearer token-(.+)$/)?.[1];
  if (!customer) throw Object.assign(new Error("Unauthorized"), { status: 401, statusCode: 401, expose: true });
  return customer;
}
